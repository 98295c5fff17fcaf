"""An application with an embedded queue, which runs with any release: ``python -m embedded_host NAME CONCURRENCY``.

It submits the order NAME. Once ``NAME.stop`` exists, it prints the results of the orders that this file lists.
"""

import inspect
import sys
import time
from pathlib import Path

from tq import App, step
from tq.version import VERSION

# An edition selects the safe defaults in the releases up to 0.14.0.
EDITION = {"edition": 2027} if "edition" in inspect.signature(App).parameters else {}
app = App(**EDITION)


def wait_for(name: str) -> None:
    while not Path(name).exists():
        time.sleep(0.05)


def record(order: str, effect: str) -> None:
    with open(f"{order}.effects", "a") as file:
        print(effect, VERSION, file=file)


def pack(order: str) -> None:
    record(order, "pack")
    wait_for(f"{order}.go")


@app.durable_task(name="sell")
def sell(order: str) -> str:
    step(record)(order, "charge")
    step(pack)(order)
    return order


if __name__ == "__main__":
    name, concurrency = sys.argv[1:]
    with app.embedded("queue", concurrency=int(concurrency)):
        Path(f"{name}.id").write_text(sell.submit(name).id)
        wait_for(f"{name}.stop")
        orders = Path(f"{name}.stop").read_text().split()
        Path(f"{name}.results").write_text(
            " ".join(sell.handle(Path(f"{order}.id").read_text()).result() for order in orders)
        )
