"""A task for each way to die."""

import asyncio
import os

from tq import App, Fatal, Retry, group, sleep

app, once = App(), Retry(max_attempts=1)
approval = app.promise("failed-promise", str)


@app.task(name="exception", retry=once)
def exception() -> None:
    raise ValueError("broken")


@app.task(name="fatal")
def fatal() -> None:
    raise Fatal("broken")


@app.task(name="timeout", timeout=1, retry=once)
async def timeout() -> None:
    await asyncio.Event().wait()


@app.task(name="deadline-while-running", deadline=5)
async def deadline_while_running() -> None:
    await asyncio.Event().wait()


@app.task(name="deadline-while-pending", deadline=0.01)
def deadline_while_pending() -> None: ...


@app.durable_task(name="deadline-while-suspended", deadline=5)
def deadline_while_suspended() -> None:
    sleep(3600)


@app.task(name="poison", executor="process")
def poison() -> None:
    os._exit(1)


@app.durable_task(name="unmet")
def unmet() -> None:
    fatal.task().result()


@app.durable_task(name="futile")
def futile() -> bytes:
    return bytes(11 << 20)


@app.task(name="member")
def member() -> None:
    raise Fatal("broken")


def submit_all() -> None:
    for task in (exception, fatal, timeout, deadline_while_running, deadline_while_suspended, poison, unmet, futile):
        task.submit()
    deadline_while_pending.options(queue="unserved").submit()
    app.handle(approval.task().submit().id).fail("declined")
    group([member.task()]).submit()
