"""A durable task that uses named limits, a batch task, stored values and a completion hook.

It extends the app of orders.py, and records its effects in the same ledger. document_checks.py checks them.
"""

import random
import time
import uuid
from typing import Final

from tests.tools.torture import work
from tests.tools.torture.document_checks import BAD, GOOD, PARSER_SLOTS, POISON, TENANT_SLOTS
from tests.tools.torture.orders import LEDGER, RETRY, app
from tq import Fatal, Finished, current, sleep, step
from tq.errors import TaskFailed, TqError

TENANTS: Final = ("ana", "ben")
STEP_SECONDS: Final = 0.05
SUBMITTED_TOGETHER: Final = 3

parsers = app.limit("parsers", concurrency=PARSER_SLOTS)
tenant_slots = app.limit("tenant-slots", concurrency=TENANT_SLOTS)
calls = app.limit("calls", rate="50/s")
opened = app.value("opened", bool)
writer = app.value("writer", int)


def occupy(name: str, document: str) -> int:
    """Record the start and the end of a step that takes a moment, and return its fencing token."""
    fence = current().fence
    LEDGER.write("entered", step=name, document=document, fence=fence)
    time.sleep(STEP_SECONDS)
    LEDGER.write("left", step=name, document=document, fence=fence)
    return fence


@step(limits=[parsers, calls])
def parse(document: str) -> int:
    return occupy("parse", document)


@step
def store(document: str) -> int:
    writer.set(current().fence)
    return occupy("store", document)


@app.batch_task(size=8, wait=0.3, queue=work.PARTS, retry=RETRY, limits=[calls])
def embed(documents: list[str]) -> list[str | Exception]:
    if any(document.endswith(POISON) for document in documents):
        raise Fatal("the service rejected the whole batch")
    return [Fatal("bad item") if document.endswith(BAD) else f"vector of {document}" for document in documents]


@app.durable_task(queue=work.ORDERS, retry=RETRY, limits=[tenant_slots.per(lambda tenant: tenant)])
def index(tenant: str, document: str) -> tuple[int, str | None, int]:
    opened.set(True)
    parse_fence = parse(document)
    try:
        vector = embed.task(document).result()
    except TaskFailed:
        vector = None
    sleep(0.2)
    return parse_fence, vector, store(document)


@app.on_finished(index, queue=work.PARTS, retry=RETRY)
def record_end(task: Finished[tuple[int, str | None, int]], document: str) -> None:
    LEDGER.write("finished", document=document, state=task.state)


def submit_documents(rng: random.Random) -> None:
    """Submit a few documents, and sometimes cancel the last one."""
    for _ in range(SUBMITTED_TOGETHER):
        id, tenant = str(uuid.UUID(bytes=work.new_id(rng))), rng.choice(TENANTS)
        document = f"{id} {rng.choices((GOOD, BAD, POISON), (8, 1, 1))[0]}"
        try:
            handle = index.options(id=id).submit(tenant, document)
        except TqError:
            return  # The outcome is unknown, so the document is not checked.
        LEDGER.write("submitted", document=document, id=id, tenant=tenant)
    if rng.random() < 0.3:
        LEDGER.write("cancelling", document=document)
        try:
            handle.cancel()
        except TqError:
            pass  # The document has finished, or the outcome is unknown.
