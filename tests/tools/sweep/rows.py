"""The sweep's workloads. Each performs a fixed number of operations through an interface that users call."""

import asyncio
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial, reduce
from tempfile import TemporaryDirectory

from tests.tools.sweep import tasks
from tests.tools.sweep.celery_tasks import echo
from tests.tools.sweep.tasks import app, plain, unserved
from tq import JsonCodec, as_completed, group
from tq.contrib.outbox import Relay, outbox, statements

NOTE = "n" * 300
REPORT = tasks.make_report(2_000)
SCRIPT = "import tq; tq.App().task(name='unserved', queue='unserved')(lambda: None).submit()"
CLI = "from tq.cli import program; program()"


def submit(task, count):
    return task.submit_many([(n, NOTE) for n in range(count)])


def drain(task, count):
    """Run a backlog, and wait for it with few requests."""
    handles = submit(task, count)
    handles[-1].result()
    for handle, state in zip(handles, app.client.states([handle.id for handle in handles]), strict=True):
        if state != "completed":
            handle.result()


def submit_singly(count):
    for n in range(count):
        unserved.submit(n, NOTE)


def call_singly(count):
    for n in range(count):
        plain.submit(n, NOTE).result()


def start_singly(count):
    """Submit each task as soon as the previous one has started."""
    with TemporaryDirectory() as folder:
        os.mkfifo(path := f"{folder}/started")
        with open(path, "r+b", buffering=0) as pipe:  # With a writer, the pipe never reports its end.
            for _ in range(count):
                tasks.announce.submit(path)
                pipe.read(1)


def call_celery(burst, count):
    for _ in range(count // burst):
        results = [echo.delay(n) for n in range(burst)]
        assert [result.get() for result in results] == list(range(burst))


def read_results(order, count):
    assert sum(handle.result() for handle in order(submit(plain, count))) == sum(range(count))


def gather_results(count):
    async def main():
        async with app:
            await asyncio.gather(*(handle.aresult() for handle in await plain.asubmit_many([(0,)] * count)))

    asyncio.run(main())


def run_chain(count):
    reduce(lambda chain, _: chain.then(plain), range(count - 1), plain.task(0)).submit().result()


def relay_chains(count):
    with TemporaryDirectory() as folder, closing(sqlite3.connect(f"{folder}/outbox.db")) as connection:
        for statement in statements("sqlite"):
            connection.execute(statement)
        with connection, outbox(connection):
            connection.execute("BEGIN")
            for n in range(count // 3):
                unserved.task(n).then(unserved).then(unserved).submit()
        Relay(f"sqlite:///{folder}/outbox.db", app).send()


def convert(value, hint, count):
    codec = JsonCodec()
    for _ in range(count):
        content_type, data = codec.encode(value, hint)
        codec.decode(data, content_type, hint)


def start_python(*arguments, count):
    for _ in range(count):
        subprocess.run([sys.executable, "-c", *arguments], check=True, capture_output=True)


ROWS: dict[str, tuple[int, Callable[[int], object]]] = {
    "Backlog": (6_000, partial(drain, plain)),
    **{f"Backlog with {name}": (600, partial(drain, task)) for name, task in tasks.BACKLOGS.items()},
    "Backlog in child processes": (600, partial(drain, tasks.forked)),
    "Single submission": (150, submit_singly),
    "Single submission and result": (80, call_singly),
    "Single submission until its start": (150, start_singly),
    "Results in order": (1_000, partial(read_results, list)),
    "Results with as_completed": (1_000, partial(read_results, as_completed)),
    "Results with asyncio.gather": (1_000, gather_results),
    "Group's results": (1_000, lambda count: group(plain.task(n) for n in range(count)).submit().results()),
    "Hop of a chain": (60, run_chain),
    "Hop of an order key": (60, partial(drain, tasks.ordered)),
    "Step": (150, lambda count: tasks.steps.submit(count, 0).result()),
    "Step with 1,000 rows": (20, lambda count: tasks.steps.submit(count, 1_000).result()),
    **{
        f"Durable task's child, with {way}": (200, lambda count, way=way: tasks.parent.submit(way, count).result())
        for way in ("gather", "as_completed", "group")
    },
    "Workflow's task through the outbox": (450, relay_chains),
    "Codec: a large model": (2, partial(convert, REPORT, tasks.Report)),
    "Codec: a list of models": (2, partial(convert, REPORT.readings, list[tasks.Reading])),
    "Codec: a list of tuples": (
        2,
        partial(convert, [(n, f"city {n}", n / 3) for n in range(8_000)], list[tuple[int, str, float]]),
    ),
    "CLI command": (1, lambda count: start_python(CLI, "queues", count=count)),
    "Script's first submission": (1, lambda count: start_python(SCRIPT, count=count)),
    # These come last, because Celery's worker starts with them and is never quite idle.
    "Celery task and result": (40, partial(call_celery, 1)),
    "Celery tasks and results in a burst": (200, partial(call_celery, 200)),
}
"""The number of operations and the workload of each row."""
