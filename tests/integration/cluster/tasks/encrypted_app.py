"""An app that uses every feature with the documented encrypting codec, which the test saves as ``encrypted.py``.

Each value is a marker. Those that start with ``hidden`` must not reach the brokers as plaintext.
"""

import logging
import os
from contextlib import suppress

from encrypted import Encrypted

from tq import App, Debounce, Fatal, Retry, TaskFailed, current, group, patched, sleep, step

app = App(codec=Encrypted({int(number): number.encode() * 32 for number in os.environ["KEYS"]}))
note = app.signal("readable-signal-name", str)
approval = app.promise("readable-promise-name", str)


@app.cron("0 0 1 1 *", args=["hidden-schedule-argument"], name="readable-schedule-name")
@app.task(name="readable-task-type")
def echo(text: str) -> str:
    return text.replace("argument", "result")


@app.task
def join(texts: list[str], text: str) -> str:
    return "hidden-chord-result"


@app.task
def release(text: str) -> str:
    assert reserve.result() == "hidden-step-result"
    return "hidden-compensation-result"


@step(undo=release, name="readable-step-name")
def reserve(text: str) -> str:
    with open("reserved", "a") as ledger:
        print(current().step_id, file=ledger)
    return "hidden-step-result"


@step(key="hidden-step-key")
def decline() -> None:
    error = ValueError("readable-step-error")
    error.card = "hidden-error-attribute"
    raise error


@app.task(retry=Retry(max_attempts=1))
def fail() -> None:
    current().checkpoint(b"readable-checkpoint")
    logging.getLogger("shop").warning("readable-log-line")
    raise Fatal("readable-task-error")


@app.task
def return_wrong_type(text: str) -> dict[str, int]:
    return {text: text}


@app.task
def take_wrong_type(number: int) -> None: ...


@app.task
def delegate(text: str) -> str:
    return echo.task(text)


@app.durable_task
def order(text: str, is_continued: bool = False) -> str:
    if not is_continued:
        order.continue_as_new("hidden-continuation-argument", True)
    patched("readable-patch-name")
    current().progress(1, 2, "hidden-progress-note")
    current().stream("hidden-stream-value")
    reserve("hidden-step-argument")
    with suppress(ValueError):
        decline()
    members = [echo.task("hidden-member-argument"), delegate.task("hidden-delegated-argument")]
    group(members, name="readable-group-name").then(join, "hidden-chain-argument").result()
    echo.submit_many([("hidden-batch-argument",)])
    for call in (fail.task(), return_wrong_type.task("hidden-invalid-result")):
        with suppress(TaskFailed):
            call.result()
    note.send(current().id, "hidden-sent-signal")
    values = [note.receive(), approval.task("hidden-promise-question", key="readable-promise-key").result()]
    assert values == ["hidden-sent-signal", "hidden-promise-value"]
    sleep(0.01)
    raise Fatal("compensate")


def submit_with_keys() -> list[str]:
    keys = {f"{name}_key": f"readable-{name}-key" for name in ("idempotency", "order", "concurrency", "rate", "fair")}
    keyed = echo.options(**keys, tags=["readable-tag"], headers={"name": "readable-header"}, queue="readable-queue")
    return [keyed.submit("hidden-keyed-argument").id]


def start() -> list[str]:
    echo.options(unique="readable-unique-key").submit("hidden-unique-argument")
    echo.options(unique=Debounce("readable-debounce-key", 0.01)).submit("hidden-debounced-argument")
    content_type, payload = app.codec.encode({"number": "hidden-invalid-argument"}, dict)
    app.client.submit(take_wrong_type.name, payload, content_type=content_type)
    handle = order.submit("hidden-task-argument")
    note.send(echo.options(delay=3600).submit("hidden-delayed-argument"), "hidden-unread-signal")
    approval.task("hidden-other-question").submit().fail("readable-promise-failure")
    return [handle.id, *submit_with_keys()]
