"""What ``App(edition=2027)`` changes, and that an explicit option wins."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from uuid import UUID, uuid4

import attrs
import pytest
import trio
from pydantic import BaseModel, Field
from tq.app.editions import EDITIONS, get_edition

from tq import App, Debounce, Fatal, Finished, InvalidRequest, JsonCodec, Retry, TaskFailed, current, group, sleep, step
from tq.testing import inline, memory_broker

DAY = 86_400


class Event(BaseModel):
    id: UUID = Field(default_factory=uuid4)


def test_editions_are_frozen():
    assert {year: attrs.astuple(edition) for year, edition in EDITIONS.items()} == {
        2026: ("trio", False, None, None, None, None, False, None, *[False] * 9),
        2027: ("asyncio", True, True, True, True, True, True, 25, *[True] * 9),
    }
    assert get_edition(None) is EDITIONS[2026]


@pytest.mark.parametrize("year", [2025, 2028, "2027", 2027.0, True, [2027]])
def test_unknown_edition_is_rejected(year):
    with pytest.raises(InvalidRequest, match="2026 or 2027"):
        App(edition=year)


@pytest.mark.parametrize(
    ("options", "library"), [({}, trio), ({"edition": 2027}, asyncio), ({"edition": 2027, "runtime": "trio"}, trio)]
)
def test_event_loop(options, library):
    app = App(**options)

    @app.task(retry=Retry(max_attempts=1))
    async def nap(name: str) -> None:
        await {"trio": trio, "asyncio": asyncio}[name].sleep(1)

    with inline(app):
        nap.submit(library.__name__).result()
        other = "trio" if library is asyncio else "asyncio"
        with pytest.raises(TaskFailed, match=f'runtime="{other}"'):
            nap.submit(other).result()


@pytest.mark.parametrize(("options", "queue"), [({}, "mail"), ({"publish_options": False}, "default")])
def test_other_clients_get_the_declared_options(options, queue):
    app = App(edition=2027, **options)
    app.task(name="send", queue="mail")(lambda: None)
    with inline(app) as broker:
        submitted = broker.client.submit("send", b"{}", content_type="application/json")
        assert broker.client.get(submitted.id).queue == queue


def test_generated_field_arrives_unless_the_codec_is_explicit():
    assert App(edition=2027, codec=JsonCodec(store_defaults=False)).codec.store_defaults is False
    app, event = App(edition=2027), Event()

    @app.task
    def read(event: Event) -> UUID:
        return event.id

    with inline(app):
        assert read.submit(event).result() == event.id


# ---- Compensations -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize(
    ("year", "retry", "attempts"), [(2027, None, 25), (2027, Retry(max_attempts=2), 2), (None, None, 5)]
)
def test_attempts_of_a_compensation(year, retry, attempts, is_child):
    app, seen = App(edition=year), []

    @app.task(retry=retry)
    def release() -> None:
        seen.append(current().max_attempts)

    book = app.task(name="book")(lambda: None)

    @app.durable_task
    def trip() -> None:
        if is_child:
            book.options(undo=release).submit().result()
        else:
            step(book.definition.function, name="book", undo=release)()
        raise Fatal("declined")

    with inline(app) as broker:
        trip.submit()
        broker.advance(120)
        release.submit()
    assert seen == [attempts, 5 if retry is None else attempts]


@pytest.mark.parametrize(("options", "is_released"), [({}, True), ({"wait_for_cleanup": False}, False)])
def test_saga_that_runs_out_of_attempts_is_compensated_before_it_finishes(options, is_released):
    app, released = App(edition=2027), []
    release = app.task(name="release")(lambda: released.append(1))

    @app.durable_task(**options)
    def trip() -> None:
        step(lambda: None, name="book", undo=release)()
        raise ConnectionError

    with inline(app), pytest.raises(TaskFailed):
        trip.submit().result()
    assert bool(released) is is_released


def test_undo_after_needs_the_old_cleanup():
    app = App(edition=2027)
    with pytest.raises(InvalidRequest, match="wait_for_cleanup=False"):
        app.durable_task(name="trip", undo_after=3600)(lambda: None)
    app.durable_task(name="trip", undo_after=3600, wait_for_cleanup=False)(lambda: None)


# ---- Steps and waits in a plain task -----------------------------------------------------------------


def declare_user_of_history(app, decorator, operation, effects):
    effect = step(lambda: effects.append(1), name="effect")
    child = app.task(name="child")(lambda: effects.append(1))

    @step(name="effect")
    async def aeffect() -> None:
        effects.append(1)

    def run_step():
        effect()

    def catch_everything():
        with suppress(BaseException):
            effect()

    def sleep_durably():
        sleep(60)
        effects.append(1)

    def submit_with_undo():
        child.options(undo=app.tasks["child"]).submit().result()

    async def await_step():
        with suppress(Exception):
            await aeffect()

    async def step_in_task_group():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(aeffect())

    async def await_child():
        await child.task()

    return getattr(app, decorator)(name="user")(locals()[operation])


OPERATIONS = [
    "run_step",
    "catch_everything",
    "sleep_durably",
    "submit_with_undo",
    "await_step",
    "step_in_task_group",
    "await_child",
]


@pytest.mark.parametrize("operation", OPERATIONS)
def test_plain_task_fails_before_its_first_step_and_can_be_retried_as_a_durable_one(operation):
    plain, durable, effects = App(edition=2027), App(edition=2027), []
    task = declare_user_of_history(plain, "task", operation, effects)
    declare_user_of_history(durable, "durable_task", operation, effects)
    with memory_broker() as broker:
        worker = broker.run(plain)
        handle = task.submit()
        with pytest.raises(TaskFailed, match="durable_task"):
            handle.result()
        assert (effects, len(broker.errors), list(broker.client.steps(handle.id).steps)) == ([], 1, [])
        worker.stop()
        broker.run(durable)
        broker.client.retry(handle.id)
        handle.result()
    assert effects == [1]


def test_plain_task_may_submit_wait_in_its_slot_and_delegate():
    app = App(edition=2027)

    @app.task
    def double(number: int) -> int:
        return 2 * number

    @app.task
    def parent() -> list[int]:
        current().checkpoint(b"saved")
        return group([double.task(double.submit(1).result())])

    with inline(app):
        assert parent.submit().result() == [4]


def test_plain_task_may_continue_as_new_with_an_id():
    app = App(edition=2027)

    @app.task
    def poll(order: UUID, run: int) -> int:
        return run if run == 3 else poll.continue_as_new(order, run + 1)

    with inline(app):
        assert poll.submit(uuid4(), 1).result() == 3


def test_hooks_and_compensations_may_use_steps():
    app, effects = App(edition=2027), []
    effect = step(effects.append, name="effect")
    refund = app.task(name="refund")(lambda: effect("refund"))

    @app.durable_task
    def sell() -> None:
        step(lambda: None, name="charge", undo=refund)()
        raise Fatal("out of stock")

    @app.on_finished(sell, queue="hooks")
    def report(_finished: Finished[None]) -> None:
        effect("report")

    with inline(app) as broker:
        sell.submit()
        broker.run_until_done()
    assert effects == ["refund", "report"]


# ---- Tasks that can never start ----------------------------------------------------------------------

NEVER_DUE = {
    "delay": lambda _now: {"delay": 60, "expires_in": 60},
    "not_before": lambda now: {"not_before": now + timedelta(days=1), "deadline": 3600},
    "debounce": lambda _now: {"unique": Debounce("key", seconds=120), "expires_in": 60},
}
ROUTES = {
    "submit": lambda task: task.submit(),
    "submit_many": lambda task: task.submit_many([(), ()]),
    "group": lambda task: group([task.task()]).submit(),
    "chain": lambda task: task.task().then(task.app.tasks["work"].task()).submit(),
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("conflict", NEVER_DUE)
def test_task_that_can_never_start_is_rejected(conflict, route):
    app = App(edition=2027)
    work = app.task(name="work")(lambda *_results: None)
    with memory_broker() as broker:
        broker.use(app)
        with pytest.raises(InvalidRequest, match="never start"):
            ROUTES[route](work.options(**NEVER_DUE[conflict](broker.now)))
        assert not broker.client.list().tasks
        work.options(not_before=broker.now + timedelta(seconds=59), expires_in=60).submit()
