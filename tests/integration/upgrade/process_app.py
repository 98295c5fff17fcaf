"""A task that makes each kind of request from a child process."""

import os

import tq

app = tq.App()
calls = app.limit("calls", quota="100/d")


@tq.step(limits=[calls])
def read(page: int) -> str:
    calls.used(2)
    return str(page) * 300_000  # A replay must fetch the history in pages.


@app.task(name="report", executor="process")
def report() -> tuple[int, str]:
    size = sum(len(read(page)) for page in range(5))
    if tq.current().checkpoint_data is None:
        tq.current().checkpoint(b"read")
        raise tq.Snooze(0) from OSError("not ready")
    return size, os.path.realpath(tq.__path__[0])


@app.task(name="wait", executor="process")
def wait() -> None:
    raise tq.Snooze(3_600) from OSError("not ready")
