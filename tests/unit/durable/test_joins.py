"""A wait for a prepared call joins the child that the previous wait has left running, and otherwise submits again."""

import asyncio
from contextlib import suppress

import pytest
import trio

from tq import App, Fatal, TaskFailed, WaitTimeout, first, group, sleep
from tq.durable.operations import joins
from tq.testing import memory_broker

app = App(runtime="asyncio")
starts, undone = [], []


@app.task(name="render")
async def render(seconds: int) -> int:
    starts.append(seconds)
    number = len(starts)
    await asyncio.sleep(abs(seconds))
    if seconds < 0:
        raise Fatal("corrupt")
    return number


@app.task(name="echo")
async def echo(value: int) -> int:
    return value


@app.task(name="discard")
async def discard(seconds: int) -> None:
    undone.append(seconds)


async def time_out(job):
    with suppress(WaitTimeout):
        await job.aresult(timeout=3)


async def time_out_in_loop(job):
    with suppress(TimeoutError):
        async with asyncio.timeout(0.5):
            await job


async def lose_to_timer(job):
    await first(job, 3)


async def lose_to_failure(job):
    with suppress(TaskFailed):
        await first(job, failing.task())


async def lose_repeatedly(job):
    for leave in (time_out, lose_to_timer, time_out):
        await leave(job)


async def outlast(job):
    await time_out(job)
    await sleep(10)


async def wait(job):
    return await job


async def race(job):
    return (await first(job, 10_000)).value


@app.task(name="failing")
async def failing() -> None:
    raise Fatal("corrupt")


LEAVES = [time_out, time_out_in_loop, lose_to_timer, lose_to_failure, lose_repeatedly, outlast]
JOBS = {
    "call": lambda: render.task(12),
    "chain": lambda: render.task(12).then(echo),
    "group": lambda: group([render.task(12)]),
    "key": lambda: render.options(unique="k").task(12),
    "undo": lambda: render.options(undo=discard).task(12),
}


def run(program):
    """Run a coroutine function as a durable task, which is replayed once more at its end, and return its result."""
    results, runs = [], []
    own = App(runtime="asyncio")

    @own.durable_task(name="parent")
    async def parent() -> None:
        result = await program()
        runs.append(result)
        await sleep(60)
        results.append(result)
        raise Fatal("undo everything")

    starts.clear()
    undone.clear()
    with memory_broker() as broker:
        broker.run(app)
        broker.run(own)
        handle = parent.submit()
        broker.run_until_done(1_000)
        assert handle.status().error[1] == "undo everything"
    assert runs == results * 2
    return results[0]


@pytest.mark.parametrize(
    ("leave", "kind", "finish"),
    [
        *[(leave, "call", finish) for leave, finish in zip(LEAVES, [wait, race] * 3, strict=True)],
        *[(lose_repeatedly, kind, wait) for kind in list(JOBS)[1:]],
    ],
)
def test_next_wait_joins_the_child(leave, kind, finish):
    async def program():
        job = JOBS[kind]()
        await leave(job)
        return await finish(job)

    assert run(program) == ([1] if kind == "group" else 1)
    assert (starts, undone) == ([12], [12] * (kind == "undo"))


@pytest.mark.parametrize("finish", [wait, race])
def test_polling_loop_submits_again_after_each_outcome(finish):
    async def program():
        job, results = render.task(12), []
        for _ in range(2):
            await time_out(job)
            results += [await finish(job), await finish(job)]
        return results

    assert run(program) == [1, 2, 3, 4]


def test_failed_child_is_submitted_again():
    async def program():
        job = render.task(-5)
        await time_out(job)
        for _ in range(2):
            with suppress(TaskFailed):
                await job

    run(program)
    assert starts == [-5, -5]


def test_equal_call_is_a_new_child():
    async def program():
        job = render.task(12)
        await time_out(job)
        return await render.task(12), await job

    assert run(program) == (2, 1)


@pytest.mark.parametrize("finish", [wait, race])
@pytest.mark.parametrize("is_old_first", [True, False])
def test_replay_follows_the_history_of_either_rule(monkeypatch, finish, is_old_first):
    take, is_old = joins.take, [is_old_first]
    monkeypatch.setattr(joins, "take", lambda *args: None if is_old[0] else take(*args))

    @app.task(name=f"deploy-{finish.__name__}-{is_old_first}")
    async def deploy() -> None:
        await asyncio.sleep(6)
        is_old[0] = not is_old_first

    async def program():
        await deploy.asubmit()
        job = render.task(12)
        await time_out(job)
        return await finish(job)

    assert run(program) == len(starts) == (2 if is_old_first else 1)


def test_cancelling_the_task_cancels_the_joined_child():
    own = App(runtime="trio")
    ids = []

    @own.task(name="slow")
    async def slow() -> None:
        await trio.sleep(1_000)

    @own.durable_task(name="parent")
    def parent() -> None:
        job = slow.task()
        try:
            job.result(timeout=3)
        except WaitTimeout as error:
            ids.append(error.detail["id"])
            job.result()

    with memory_broker() as broker:
        broker.run(own)
        handle = parent.submit()
        broker.advance(6)
        handle.cancel()
        broker.advance(6)
        assert slow.handle(ids[0]).status().state == "cancelled"
