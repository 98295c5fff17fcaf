"""Runs a ``tq`` command, or without arguments the client of the code tours, and logs its calls of tq's functions.

All processes append to ``calls.txt`` without buffering, so a call is in the file before anything that it causes.
"""

import os
import sys
import threading
from pathlib import Path
from types import FrameType

import tq
from tq.cli.main import main

PACKAGE = str(Path(tq.__file__).parent) + os.sep

app = tq.App()


@app.task(name="warm_up")
def warm_up() -> None:
    """Keep the startup of the processes out of the first tour."""


@app.task(name="add")
def add(a: int, b: int) -> int:
    return a + b


@tq.step
def charge(order: str) -> str:
    return f"receipt for {order}"


@app.durable_task(name="sell")
def sell(order: str) -> str:
    receipt = charge(order)
    if tq.current().attempt == 1:
        raise tq.RetryAfter(0)
    return receipt


def run() -> None:
    log = os.open("calls.txt", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def on_call(frame: FrameType, _event: str, _argument: object) -> None:
        code = frame.f_code
        if code.co_filename.startswith(PACKAGE):
            os.write(log, f"tq/{code.co_filename.removeprefix(PACKAGE)} {code.co_qualname}\n".encode())

    threading.settrace(on_call)
    sys.settrace(on_call)
    if sys.argv[1:]:
        sys.exit(main())
    warm_up.submit().result()
    os.write(log, b"## A plain task\n")
    assert add.submit(1, 2).result() == 3
    os.write(log, b"## A durable step\n")
    assert sell.submit("tea").result() == "receipt for tea"
    sys.settrace(None)


if __name__ == "__main__":
    run()
