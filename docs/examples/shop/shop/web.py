"""The shop's HTTP API. Run it with ``uvicorn shop.web:api``. A real shop must also authenticate its callers."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated
from uuid import UUID, uuid4

from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from shop import database
from shop.database import OrderRow, Sessions
from shop.models import NewOrder, Order, Sales
from shop.request_ids import assign_request_id
from shop.tasks import app, charge, percent, report_sales
from tq import BrokerUnavailable, InvalidState, NotFound, WaitTimeout
from tq.contrib.fastapi import lifespan
from tq.contrib.outbox import outbox

log = logging.getLogger(__name__)


class OrderStatus(BaseModel):
    id: UUID
    status: str


class Report(BaseModel):
    id: UUID
    state: str = "pending"
    percent: int = 0
    sales: Sales | None = None


@asynccontextmanager
async def open_database(api: FastAPI) -> AsyncIterator[dict[str, Sessions]]:
    async with database.connect() as sessions:
        yield {"sessions": sessions}


async def get_sessions(request: Request) -> Sessions:
    sessions: Sessions = request.state.sessions
    return sessions


Database = Annotated[Sessions, Depends(get_sessions)]

api = FastAPI(lifespan=lifespan(app, open_database))
api.middleware("http")(assign_request_id)


@api.exception_handler(BrokerUnavailable)
async def report_outage(request: Request, error: BrokerUnavailable) -> JSONResponse:
    log.error("%s failed: %s", request.url.path, error)  # The message has broker addresses, so callers do not get it.
    return JSONResponse({"detail": "Try again later."}, 503, {"Retry-After": "5"})


@api.post("/orders", status_code=202)
async def place_order(new: NewOrder, sessions: Database) -> OrderStatus:
    """Store an order and its task in one transaction. This works even while no broker is running."""
    order = Order(id=uuid4(), **new.model_dump())
    async with sessions.begin() as session:
        with outbox(session):
            await charge.asubmit(order)
        session.add(OrderRow(id=order.id, email=order.email, cents=order.cents))
    return OrderStatus(id=order.id, status="unpaid")


@api.get("/orders/{id}")
async def get_order(id: UUID, sessions: Database) -> OrderStatus:
    async with sessions() as session:
        row = await session.get(OrderRow, id)
        if row is None:
            raise HTTPException(404)
        return OrderStatus(id=id, status=row.status)


@api.post("/reports", status_code=202)
async def start_report() -> Report:
    """Start a report. The request writes nothing to the database, so it needs no outbox."""
    handle = await report_sales.asubmit()
    return Report(id=UUID(handle.id))


@api.get("/reports/{id}")
async def poll_report(id: UUID) -> Report:
    handle = report_sales.handle(str(id))
    try:
        task = await handle.astatus()
    except NotFound:
        raise HTTPException(404) from None
    if task.type != report_sales.name:  # Callers choose the ID, and must not be able to read other tasks.
        raise HTTPException(404)
    if task.state == "completed":
        return Report(id=id, state=task.state, percent=100, sales=await handle.aresult())
    report = Report(id=id, state=task.state)
    with suppress(WaitTimeout, InvalidState):  # The task has not set the value, or has finished without it.
        report.percent = await percent.aget(handle)
    return report
