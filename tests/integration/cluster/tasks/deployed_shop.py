"""An order service whose release, from ``RELEASE``, decides which steps it has. Every step appends to a ledger."""

import os
import time

from tq import App, step

RELEASE = os.environ.get("RELEASE", "1")
app = App()
parcel = app.signal("parcel", int)


def note(what: str, order: int) -> None:
    with open(os.environ["LEDGER"], "a") as file:
        file.write(f"{what} {order} {RELEASE} {time.time()}\n")


@app.task(name="refund")
def refund(order: int) -> None:
    note("refund", order)


@step
def check_fraud(order: int) -> None:
    note("fraud", order)


@step(undo=refund)
def charge(order: int) -> None:
    note("charge", order)


@step
def ship(order: int, number: int) -> None:
    note(f"ship{number}", order)


@step
async def book(what: str, order: int) -> None:
    note(what, order)


@step
async def screen(order: int) -> None:
    note("fraud", order)


def fulfil(order: int, parcels: int) -> str:
    if RELEASE == "2":
        check_fraud(order)
    charge(order)
    for _ in range(parcels):
        ship(order, parcel.receive())
    return RELEASE


@app.durable_task(name="sell", deadline=1800)
def sell(order: int, parcels: int) -> str:
    return fulfil(order, parcels)


@app.durable_task(name="sell_in_process", executor="process")
def sell_in_process(order: int, parcels: int) -> str:
    return fulfil(order, parcels)


@app.durable_task(name="sell_async")
async def sell_async(order: int, parcels: int) -> str:
    if RELEASE == "2":
        await screen(order)
    await book("charge", order)
    for _ in range(parcels):
        await book(f"ship{await parcel.areceive()}", order)
    return RELEASE


if RELEASE == "2":

    @app.task(name="survey")
    def survey(order: int) -> None:
        note("survey", order)
