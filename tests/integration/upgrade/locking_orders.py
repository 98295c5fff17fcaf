"""Durable tasks with a step in ``finally``, for workers of 0.15.0 and later. Each effect adds a line to a ledger."""

from tq import App, step

app = App()
approval = app.signal("approval", bool)


@step
def effect(order: str, name: str) -> None:
    with open("ledger.txt", "a") as ledger:
        ledger.write(f"{order} {name}\n")
    if (order, name) == ("failed", "charge"):
        raise ConnectionError


@app.durable_task(name="sell")
def sell(order: str) -> None:
    effect(order, "lock")
    try:
        effect(order, "charge")
        approval.receive()
        effect(order, "ship")
    finally:
        effect(order, "unlock")
