"""Passes an error through a step, so that a test can compare its copies with the original."""

from base64 import b64decode
from collections.abc import Callable
from typing import Any, NamedTuple

from tq import App, Codec, Retry, sleep, step
from tq.testing import inline


class Caught(NamedTuple):
    """The errors of the first run and of a replay, and the bytes of the step history."""

    copies: list[Any]
    history: bytes


def catch_around_step(error: Exception, codec: Codec | None = None, then: Callable[[Any], object] = str) -> Caught:
    """Raise the error in a step. The task catches it, and calls ``then`` with it."""
    app, copies = App(codec=codec), []

    @step(name="fail")
    def fail() -> None:
        raise error

    @app.durable_task(retry=Retry(max_attempts=1))
    def handle_error() -> None:
        try:
            fail()
        except Exception as copy:  # noqa: BLE001  # The tests check the class.
            copies.append(copy)
            then(copy)
        sleep(60)

    with inline(app) as broker:
        handle = handle_error.submit()
        handle.result()
        rows = broker.client.export_history(handle.id)["rows"]
    assert len(copies) == 2
    return Caught(copies, b"".join(b64decode(row) for _time, row in rows))
