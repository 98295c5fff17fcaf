"""Tasks that return a fan-out of two requests. Releases from 0.2.0 on can run them.

With ``CRASH`` in the environment, the worker kills itself ``before`` or ``after`` the first request.
"""

import functools
import inspect
import os
import signal

from tq import App, Client, group

MEMBER_COUNT = 999  # With `total`, they fill the first request.

app = App(edition=2027) if "EDITION" in os.environ and "edition" in inspect.signature(App).parameters else App()
submit_groups = Client.submit_groups


@functools.wraps(submit_groups)
def submit_and_crash(*args, **kwargs):
    if os.environ["CRASH"] == "after":
        submit_groups(*args, **kwargs)
    os.kill(os.getpid(), signal.SIGKILL)


if "CRASH" in os.environ:
    Client.submit_groups = submit_and_crash


@app.task(name="member", queue="parts")
def member(number: int) -> int:
    return number


@app.task(name="total", queue="parts")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(name="report", queue="parts")
def report(value: int) -> int:
    return value


def fan_out():
    return group(member.task(number) for number in range(MEMBER_COUNT)).then(total).then(report)


app.task(name="plain")(fan_out)
getattr(app, "durable_task", app.task)(name="durable")(fan_out)
