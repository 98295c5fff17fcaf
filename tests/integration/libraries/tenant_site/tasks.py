import asyncio

from asgiref.sync import sync_to_async
from django.db import connection
from django.tasks import task
from django_tenants.utils import schema_context

from tq.contrib.django import app

ARRIVALS = asyncio.Barrier(2)


def query_schema() -> str:
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        return cursor.fetchone()[0]


@task()
def remind() -> None: ...


@app.task(name="blocking")
def blocking() -> str:
    return query_schema()


@app.task(name="coroutine")
async def coroutine() -> str:
    return await sync_to_async(query_schema)()


@app.task(name="parent")
async def parent(schema: str) -> str:
    """Submit a child while another task's coroutine has selected another tenant."""
    with schema_context(schema):
        await ARRIVALS.wait()
        child = await blocking.asubmit()
        await ARRIVALS.wait()
    return child.id
