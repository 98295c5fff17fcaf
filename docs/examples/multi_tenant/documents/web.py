"""The HTTP API and page that tenants use. Tenants never connect to tq themselves."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException
from fastapi.responses import FileResponse, StreamingResponse
from fastapi.security import HTTPBasic, HTTPBasicCredentials

from documents import database
from documents.database import Record
from documents.tasks import app, approval, process, report, stage
from tq import CronSpec
from tq.contrib.fastapi import add_error_handlers, lifespan

api = FastAPI(lifespan=lifespan(app))
add_error_handlers(api)


def authenticate(login: Annotated[HTTPBasicCredentials, Depends(HTTPBasic())]) -> str:
    if not database.has_password(login.username, login.password):
        raise HTTPException(401, headers={"WWW-Authenticate": "Basic"})
    return login.username


Tenant = Annotated[str, Depends(authenticate)]


def find_document(tenant: Tenant, name: str) -> Record:
    """Look up a document of the caller. No route accepts a task ID, so no tenant can reach another's task."""
    record = database.find_record(tenant, name)
    if record is None:
        raise HTTPException(404)
    return record


Document = Annotated[Record, Depends(find_document)]


@api.get("/")
def page(_tenant: Tenant) -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@api.put("/documents/{name}", status_code=202)
def upload(tenant: Tenant, name: str, content: Annotated[str, Body(embed=True)]) -> None:
    handle = process.options(idempotency_key=f"{tenant}/{name}").submit(tenant, name, content)
    database.start_record(tenant, name, handle.id)


@api.get("/documents/{name}")
def get_state(document: Document) -> str:
    return document.state


@api.get("/documents/{name}/progress")
def progress(tenant: Tenant, name: str, document: Document) -> StreamingResponse:
    async def events() -> AsyncIterator[str]:
        record = document
        if record.state == "processing":
            async for value in stage.watch(record.task_id):
                yield f"event: stage\ndata: {value}\n\n"
        while record.state == "processing":  # The hook runs shortly after the task.
            await asyncio.sleep(0.2)
            record = await asyncio.to_thread(find_document, tenant, name)
        yield f"event: end\ndata: {record.state}\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")


@api.put("/documents/{name}/approval", status_code=204)
def approve(document: Document, approved: Annotated[bool, Body(embed=True)]) -> None:
    approval.complete(document.task_id, approved)


@api.delete("/documents/{name}/processing", status_code=202)
def cancel(document: Document) -> None:
    process.handle(document.task_id).cancel()


@api.put("/report-schedule", status_code=204)
def schedule_report(tenant: Tenant, tz: Annotated[str, Body(embed=True)]) -> None:
    app.client.set_cron_spec(CronSpec(f"documents.report.{tenant}", "0 2 * * *", report.spec(tenant), tz=tz))
