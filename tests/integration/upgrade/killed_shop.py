"""The app and the client workload of ``killed.py``. It runs on every release since 0.4.0, so it imports only ``tq``.

Each effect appends a line to a ledger in the working directory, so a repeated step is visible.
"""

import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path

from tq import App, Client, Retry, Unique, step

LEDGER = Path("ledger.txt")
ORDERS = ("shipped", "declined", "paid", "cancelled", "unpaid")
"""Each order is named after what has happened to it when the broker is killed."""

app = App()
payment = app.signal("payment", bool)


def record(order: str, effect: str) -> None:
    with LEDGER.open("a") as ledger:
        ledger.write(f"{order} {effect}\n")


@app.task
def restock(order: str) -> None:
    record(order, "restock")


@step(undo=restock)
def reserve(order: str) -> None:
    record(order, "reserve")


@step
def ship(order: str) -> None:
    record(order, "ship")


@app.durable_task(unique=lambda order: order, retry=Retry(max_attempts=1), undo_after=0)
def sell(order: str) -> str:
    reserve(order)
    if not payment.receive():
        raise ValueError(f"the payment of order {order} was declined")
    ship(order)
    return order


def wait_until(condition: Callable[[], object]) -> None:
    while not condition():
        threading.Event().wait(0.02)


def start(order: str) -> str:
    id = sell.submit(order).id
    wait_until(lambda: LEDGER.exists() and f"{order} reserve" in LEDGER.read_text())
    return str(id)


def reuse_cancelled_key(client: Client) -> None:
    """Submit a unique key while its cancelled holder is still running, and again when that has stopped.

    Before log format 12, the first of these submissions is a duplicate. Under later rules, the second one is.
    """
    session = client.register_worker(["report"], ["reports"], name="reporter")
    client.submit("report", b"1", queue="reports", unique="report")
    (holder,) = session.claim(1, wait=10)
    client.cancel(holder.spec.id)
    client.submit("report", b"2", queue="reports", unique="report")
    session.release(holder)
    client.submit("report", b"3", queue="reports", unique="report")
    (successor,) = session.claim(1, wait=10)
    session.complete(successor, successor.spec.payload)
    session.close()


def list_outcomes(client: Client) -> dict[str, list[str]]:
    """Return the type, state and result of every task, by ID."""
    tasks = [client.get(task.id) for task in client.list_all()]
    return {str(task.id): [task.type, task.state, (task.result or b"").decode()] for task in tasks}


def fill_tail(client: Client, worker_pid: int) -> None:
    """Continue the first order, which is in the checkpoint, and start the others. Some of them stay unfinished."""
    ids = {order: start(order) for order in ORDERS}
    payment.send(Unique("shipped"), True)
    payment.send(Unique("declined"), False)
    wait_until(lambda: len(client.list(state="completed").tasks) == 2)  # The first order, and the compensation.
    os.kill(worker_pid, signal.SIGTERM)
    wait_until(lambda: not client.workers())
    payment.send(Unique("paid"), True)
    client.cancel(ids["cancelled"])
    reuse_cancelled_key(client)
    wait_until(lambda: len(client.list(type="killed_shop.restock").tasks) == 2)


def main() -> None:
    with Client(os.environ["TQ_BROKERS"]) as client:
        fill_tail(client, int(sys.argv[1]))
        Path(sys.argv[2]).write_text(json.dumps(list_outcomes(client)))
