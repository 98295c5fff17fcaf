"""The measured tasks. As a script, this is the client, which performs one operation for each line of its input."""

import os
import sys

from tq import App

DOCUMENT = {f"field{number:02}": "x" * 38 for number in range(20)}

app = App()


@app.task(name="unserved", queue="unserved")
def unserved(number: int, document: dict[str, str]) -> None:
    raise AssertionError("no worker serves this queue")


@app.task(name="served")
def served(number: int, document: dict[str, str]) -> int:
    """Report the start through a named pipe, and run until the other end writes to the next one."""
    os.write(STARTED, b".")
    os.read(RELEASED, 1)
    return number


STARTED, RELEASED = (os.open(os.path.join(os.environ["PIPES"], name), os.O_RDWR) for name in ("started", "released"))

if __name__ == "__main__":
    operations = {
        "submission\n": lambda: unserved.submit(1, DOCUMENT),
        "start\n": lambda: served.submit(1, DOCUMENT),
        "result\n": lambda: value.result(),
    }
    for line in sys.stdin:
        value = operations[line]()
        os.write(1, b".")
