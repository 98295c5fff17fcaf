"""The benchmark's ``@app.task`` workload, which adds named arguments, JSON serialization and result validation."""

import time
from array import array

from tq import App

app = App()
_starts = array("d")  # Pairs of a planned arrival and a start, on the monotonic clock that local processes share.


@app.task(name="bench.call")
async def call(text: str, number: int = 0) -> int:
    return number


@app.task(name="bench.record-start")
def record_start(due_s: float, order: dict[str, str]) -> None:
    _starts.extend((due_s, time.monotonic()))


@app.task(name="bench.save-starts")
def save_starts(path: bytes) -> None:
    """Write the recorded times to a file, because they can exceed the size limit of a result."""
    with open(path, "wb") as file:
        file.write(_starts.tobytes())
