"""A task that returns a workflow of several requests. It also runs on 0.14.0."""

import os
import signal
from importlib import import_module
from importlib.util import find_spec

from tq import App, ClientMiddleware, current, group

RECIPIENTS = list(range(10))
submit = import_module("tq.calls.submit" if find_spec("tq.calls") else "tq.app.workflows.submit")
submit.BATCH_BYTES_MAX = 40  # A request then holds three calls.


class Crash(ClientMiddleware):
    def before_submit(self, spec):
        if spec.type == "mail" and b"7" in spec.payload and os.environ.get("CRASH"):
            os.kill(os.getpid(), signal.SIGKILL)
        return spec


app = App(edition=2027, middleware=[Crash()])


@app.task(name="mail", queue="mail")
def mail(recipient: int) -> int:
    return recipient


def announce() -> list[int]:
    return group(mail.options(headers={"fence": str(current().fence)}).task(each) for each in RECIPIENTS)


plain = app.task(name="plain")(announce)
durable = app.durable_task(name="durable")(announce)
