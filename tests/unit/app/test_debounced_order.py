"""A debounced task that is submitted after an older one with its key has started."""

import asyncio

import pytest

from tq import App, Debounce, Retry, Snooze, current, group, step
from tq.testing import memory_broker

KEY = {"unique": Debounce("k", seconds=1), "retry": Retry(max_attempts=3, backoff_base=30)}


async def fail():
    raise ConnectionError


async def fail_late():
    await asyncio.sleep(10)
    raise ConnectionError


async def snooze():
    raise Snooze(30)


async def fail_after_checkpoint():
    await current().acheckpoint(b"1")
    raise ConnectionError


@step
async def prepare(): ...


async def fail_after_step():
    raise ConnectionError


DELAYS = {
    "backoff": (fail, {}, ["new"]),
    "backoff with an order key": (fail, {"order_key": "o"}, ["new"]),
    "fails meanwhile": (fail_late, {}, ["new"]),
    "times out meanwhile": (lambda: asyncio.sleep(10), {"timeout": 5}, ["new"]),
    "slow": (lambda: asyncio.sleep(10), {}, ["old", "new"]),
    "snoozed": (snooze, {}, ["old", "new"]),
    "checkpoint": (fail_after_checkpoint, {}, ["old", "new"]),
    "step": (fail_after_step, {}, ["old", "new"]),
}


def declare(delay, *, times=1, **options):
    app, saved, calls = App(), [], []

    async def save(text: str) -> str:
        calls.append(text)
        if delay is fail_after_step:
            await prepare()
        if len(calls) <= times:
            await delay()
        saved.append(text)
        return text

    decorator = app.durable_task if delay is fail_after_step else app.task
    return app, decorator(name="save", **KEY, **options)(save), saved


@pytest.mark.parametrize(("delay", "options", "expected"), DELAYS.values(), ids=DELAYS)
def test_newer_task_runs_last(delay, options, expected):
    app, save, saved = declare(delay, **options)
    with memory_broker() as broker:
        broker.run(app)
        old = save.submit("old")
        broker.advance(2)
        save.submit("new").result()
        assert (saved, old.result()) == (expected, expected[0])


@pytest.mark.parametrize("delay", [fail, fail_late])
def test_callers_and_dependents_follow_every_replacement(delay):
    app, save, saved = declare(delay, times=3)
    echo = app.task(name="echo")(lambda text: text)
    with memory_broker() as broker:
        broker.run(app)
        handles = []
        for number in range(4):
            handles += [save.task(f"early {number}").then(echo).submit(), save.submit(str(number))]
            broker.advance(2 if delay is fail else 9)
        assert [handle.result() for handle in handles] == ["3"] * 8
        assert saved == ["3"]


@pytest.mark.parametrize("delay", [fail, fail_late])
def test_group_completes_with_a_member_that_has_a_successor(delay):
    app, save, saved = declare(delay)
    with memory_broker() as broker:
        broker.run(app)
        handle = group([save.task("old")]).submit()
        broker.advance(2)
        save.submit("new").result()
        assert (handle.result(), saved[-1]) == (saved[:1], "new")


def test_other_keys_and_types_do_not_wait():
    app, save, _saved = declare(lambda: asyncio.sleep(600))
    other = app.task(name="other", **KEY)(lambda: None)
    with memory_broker() as broker:
        broker.run(app)
        save.submit("old")
        broker.advance(2)
        save.options(unique=Debounce("other", seconds=1)).submit("new").result(timeout=10)
        other.submit().result(timeout=10)


def test_debounced_items_share_a_batch():
    app, batches = App(), []

    @app.batch_task(name="index", size=10, wait=1, unique=lambda item: Debounce(item, seconds=1))
    def index(items: list[int]) -> None:
        batches.append(sorted(items))

    with memory_broker() as broker:
        broker.run(app)
        for item in (1, 2, 1, 3):
            index.submit(item)
        broker.advance(10)
    assert batches == [[1, 2, 3]]
