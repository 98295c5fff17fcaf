"""The records of an embedded worker's child processes reach the handlers that the application adds in ``main()``."""

import json
import sys

from tq.devserver.processes import Sandbox

WAIT_S = 120
PROGRAM = """
import decimal, json, logging, os, threading
from tq import App, Retry, TaskFailed
from tq.contrib.logging import TaskFilter

app = App()
log = logging.getLogger("shop")
log.addFilter(lambda record: setattr(record, "runs", getattr(record, "runs", 0) + 1) or record.runs == 1)

def call_handlers(logger, record, original=logging.Logger.callHandlers):  # Sentry does this.
    if record.msg == "declined":
        with open("reported", "a") as file:
            file.write("once")
    original(logger, record)

logging.Logger.callHandlers = call_handlers

@app.task(executor="process", store_log=True, retry=Retry(max_attempts=1))
def charge() -> None:
    log.debug("too quiet")
    logging.getLogger("verbose").debug("detail")
    log.info("card %s", "SECRET")
    log.info("total %r", decimal.Decimal(7), extra={"order": object()})
    log.info("unwanted")
    log.info("private")
    log.error("declined", exc_info=KeyError("funds SECRET"))
    log.error("expected", exc_info=Expected("SECRET"))
    thread = threading.Thread(target=log.info, args=["from a thread"])
    thread.start(), thread.join()
    raise ValueError

def redact(record):
    record.args = tuple("***" if each == "SECRET" else each for each in record.args)
    return record.msg != "unwanted" and not (record.exc_info and isinstance(record.exc_info[1], Expected))

class Expected(Exception):
    pass

class Masking(logging.Formatter):
    def formatException(self, exc_info):
        return super().formatException(exc_info).replace("SECRET", "***")

if __name__ == "__main__":
    logging.basicConfig(filename="app.log", level="INFO")
    logging.root.handlers[0].setFormatter(Masking("%(task_type)s %(name)s %(message)s"))
    logging.root.handlers[0].addFilter(redact)
    logging.root.handlers[0].addFilter(TaskFilter())
    log.addFilter(lambda record: record.msg != "private")
    logging.getLogger("verbose").setLevel("DEBUG")
    with app.embedded("queue"):
        handle = charge.submit()
        error = app.client.wait(handle.id).error
        print(json.dumps([handle.log(), error[2]]))
"""


def test_applications_handlers_write_and_redact_the_lines_of_a_child_process():
    with Sandbox() as sandbox:
        (sandbox.folder / "shop.py").write_text(PROGRAM)
        host = sandbox.process("host", [sys.executable, "shop.py"], [sandbox.folder], {})
        host.start()
        assert host.wait(WAIT_S) == 0, host.tail()
        stored, error = json.loads(host.last_line())
        written = (sandbox.folder / "app.log").read_text()
        assert (sandbox.folder / "reported").read_text() == "once"
    lines = ["verbose detail", "shop card ***", "shop total Decimal('7')", "shop declined"]
    expected = [*[f"shop.charge {line}" for line in lines], "KeyError: 'funds ***'"]
    assert stored == expected
    assert "\n".join([*expected, "shop.charge shop from a thread"]) in written
    assert "card ***" in error
    assert "SECRET" not in written + error
