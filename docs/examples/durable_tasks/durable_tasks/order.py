"""An order saga that waits for delivery and refunds the payment if the order fails."""

from dataclasses import dataclass

from durable_tasks.fakes import BANK, SHOP
from tq import App, Fatal, WaitTimeout, current, sleep, step

app = App()
DAY = 24 * 3600


@dataclass
class Delivery:
    signature: str


# The carrier completes this promise with POST /api/v1/promises/delivered/ORDER.
delivered = app.promise("delivered", Delivery)


@app.task(name="durable_tasks.order.refund")
async def refund(order: str, cents: int) -> None:
    # In a compensation, step_id is the ID of the original step, so it identifies the charge even if that step was
    # interrupted. The bank also voids the key, so a charge that arrives late is rejected.
    await BANK.refund(key=current().step_id)


@step(undo=refund, key=lambda order, cents: order)
async def charge(order: str, cents: int) -> str:
    # A step runs at least once. The idempotency key prevents a second charge.
    return await BANK.charge(cents, key=current().step_id)


@app.durable_task
async def sell(order: str, cents: int) -> str:
    await charge(order, cents)
    await step(SHOP.send)(order)
    try:
        delivery = await delivered.task(key=order).aresult(timeout=14 * DAY)
    except WaitTimeout:
        raise Fatal("not delivered") from None  # Fatal starts the refund without further retries.
    await sleep(3 * DAY)
    await step(SHOP.ask_for_review)(order)
    return delivery.signature
