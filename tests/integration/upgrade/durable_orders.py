"""A durable task for workers and clients of all versions since 0.3.0. It imports nothing but ``tq``.

Each effect appends a line to a ledger in the worker's directory, so a repeated step is visible.
"""

from dataclasses import dataclass

from tq import App, current, sleep, step

LEDGER = "ledger.txt"
BEFORE_APPROVAL = ["charge", "reserve", "pack"]
AFTER_APPROVAL = ["ship"]

app = App()
approved = app.promise("approved", bool)


@dataclass
class Receipt:
    key: str
    cents: int


class OutOfStock(Exception):
    pass


def record(order: str, effect: str) -> None:
    with open(LEDGER, "a") as ledger:
        ledger.write(f"{order} {effect}\n")


@app.task
def refund(order: str, cents: int) -> None:
    record(order, "refund")


@step(undo=refund)
def charge(order: str, cents: int) -> Receipt:
    record(order, "charge")
    return Receipt(current().step_id, cents)


@step(key=lambda order: order)
def reserve(order: str) -> None:
    record(order, "reserve")
    raise OutOfStock(order)


@app.task
def pack(order: str) -> int:
    record(order, "pack")
    return 3


@step
def ship(order: str, receipt: Receipt) -> None:
    record(order, "ship")


@app.task
def sell(order: str) -> str:
    """Store a typed result, a caught error, a timer and a child's result, then wait for an approval.

    The archives up to 0.14.0 have unchecked histories of this task. A plain task can no longer begin one.
    """
    receipt = charge(order, 4200)
    try:
        reserve(order)
        stock = "in stock"
    except OutOfStock:
        stock = "backordered"
    sleep(0.01)
    parcels = pack.task(order).result()
    approved.task(key=order).result()
    ship(order, receipt)
    return f"{receipt.cents} cents, {parcels} parcels, {stock}"


@getattr(app, "durable_task", app.task)  # Version 0.3.0 runs the same task type without checked replay.
def sell_checked(order: str) -> str:
    return str(getattr(sell, "function", sell)(order))
