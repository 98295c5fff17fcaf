"""The shop's tasks. Run them with ``tq worker shop.tasks --outbox``."""

import logging
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime, time

from sqlalchemy import func, select, update
from sqlalchemy.ext.asyncio import AsyncSession

from shop import database
from shop.database import OrderRow, Sessions
from shop.models import Order, Sales
from shop.request_ids import BindRequestId, SendRequestId
from shop.services import Bank, CardDeclined, Mailer
from tq import App, Retry, current, resource
from tq.contrib.outbox import outbox

REPORT_PAGE_ROWS = 1_000

log = logging.getLogger(__name__)
app = App(
    # These timeouts outlast a leader election, and keep an outage from freezing the site.
    unreachable_timeout=3,
    timeout=5,
    middleware=[SendRequestId()],
    worker_middleware=[BindRequestId()],
    resources={"bank": Bank, "mailer": Mailer},
)
percent = app.value("percent", int)


@app.resource("sessions")
async def open_sessions() -> AsyncIterator[Sessions]:
    """Concurrent tasks share a resource, so this is a session factory and not a session."""
    async with database.connect() as sessions:
        yield sessions


# A fixed name lets you move a function while its tasks are queued.
@app.task(name="shop.charge", timeout=60, retry=Retry(max_attempts=4, backoff_base=10), give_up_on=CardDeclined)
async def charge(order: Order, bank: Bank = resource(), sessions: Sessions = resource()) -> str:
    """Charge an order, and return the receipt number."""
    try:
        # Tasks run at least once. The task ID is the idempotency key, so a repeated attempt does not charge again.
        receipt = await bank.charge(order.card, order.cents, key=current().id)
    except CardDeclined:
        async with sessions.begin() as session:
            await settle(session, order, "declined")
        raise
    log.info("charged order %s", order.id)
    async with sessions.begin() as session:
        if await settle(session, order, "paid"):
            with outbox(session):  # The mail tasks commit with the new status, so they are submitted only once.
                await send_receipt.asubmit(order.email, receipt)
                if day := order.delivery_day:
                    await remind.options(not_before=datetime.combine(day, time(6), UTC)).asubmit(order.email, day)
    return receipt


async def settle(session: AsyncSession, order: Order, status: str) -> bool:
    """Set the status of an unpaid order. Return False if an earlier attempt has already done so."""
    unpaid = update(OrderRow).filter_by(id=order.id, status="unpaid")
    return await session.scalar(unpaid.values(status=status).returning(OrderRow.id)) is not None


@app.task(name="shop.send_receipt", timeout=30)
async def send_receipt(to: str, receipt: str, mailer: Mailer = resource()) -> None:
    await mailer.send(to, f"Thank you. Your receipt: {receipt}")


@app.task(name="shop.remind", timeout=30)
async def remind(to: str, day: date, mailer: Mailer = resource()) -> None:
    await mailer.send(to, f"Your order arrives on {day:%d %B}.")


@app.task(name="shop.report_sales", timeout=600)
async def report_sales(sessions: Sessions = resource()) -> Sales:
    """Add up the paid orders page by page, and publish the progress."""
    sales = Sales()
    paid = select(OrderRow.cents).filter_by(status="paid")
    async with sessions() as session:
        expected = await session.scalar(select(func.count()).select_from(paid.subquery())) or 1
        amounts = await session.stream_scalars(paid)
        async for page in amounts.partitions(REPORT_PAGE_ROWS):
            sales.orders += len(page)
            sales.cents += sum(page)
            percent.set(min(100, 100 * sales.orders // expected))
    return sales
