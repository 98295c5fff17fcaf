"""The behaviour of an ``App`` without options."""

from datetime import timedelta
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from tq import App, Debounce, Fatal, InvalidRequest, JsonCodec, Retry, TaskFailed, current, group, step
from tq.testing import inline, memory_broker

DAY = 86_400


class Event(BaseModel):
    id: UUID = Field(default_factory=uuid4)


def test_other_clients_get_the_declared_options():
    app = App()
    app.task(name="send", queue="mail")(lambda: None)
    with inline(app) as broker:
        submitted = broker.client.submit("send", b"{}", content_type="application/json")
        assert broker.client.get(submitted.id).queue == "mail"


@pytest.mark.parametrize("codec", [None, JsonCodec()])
def test_generated_field_arrives(codec):
    app, event = App(codec=codec), Event()

    @app.task
    def read(event: Event) -> UUID:
        return event.id

    with inline(app):
        assert read.submit(event).result() == event.id


# ---- Compensations -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize(("retry", "attempts"), [(None, 25), (Retry(max_attempts=2), 2)])
def test_attempts_of_a_compensation(retry, attempts, is_child):
    app, seen = App(), []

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
    assert seen == [attempts, 20 if retry is None else attempts]


@pytest.mark.parametrize(("options", "is_released"), [({}, True), ({"wait_for_cleanup": False}, False)])
def test_saga_that_runs_out_of_attempts_is_compensated_before_it_finishes(options, is_released):
    app, released = App(), []
    release = app.task(name="release")(lambda: released.append(1))

    @app.durable_task(retry=Retry(max_attempts=2), **options)
    def trip() -> None:
        step(lambda: None, name="book", undo=release)()
        raise ConnectionError

    with inline(app), pytest.raises(TaskFailed):
        trip.submit().result()
    assert bool(released) is is_released


def test_undo_after_needs_a_task_that_does_not_wait_for_its_cleanup():
    app = App()
    with pytest.raises(InvalidRequest, match="wait_for_cleanup=False"):
        app.durable_task(name="trip", undo_after=3600)(lambda: None)
    app.durable_task(name="trip", undo_after=3600, wait_for_cleanup=False)(lambda: None)


@pytest.mark.parametrize("is_declared", [True, False])
@pytest.mark.parametrize(
    ("decorator", "options"), [("durable_task", {"wait_for_cleanup": False}), ("task", {"undo_after": 60})]
)
def test_order_key_needs_a_task_that_waits_for_its_cleanup(decorator, options, is_declared):
    declare = getattr(App(), decorator)
    with pytest.raises(InvalidRequest) as raised:  # noqa: PT012
        task = declare(name="trip", **options, **({"order_key": "a"} if is_declared else {}))(lambda: None)
        task.options(order_key="a")
    assert raised.value.detail == {"field": "order_key"}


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
    app = App()
    work = app.task(name="work")(lambda *_results: None)
    with memory_broker() as broker:
        broker.use(app)
        with pytest.raises(InvalidRequest, match="never start"):
            ROUTES[route](work.options(**NEVER_DUE[conflict](broker.now)))
        assert not broker.client.list().tasks
        work.options(not_before=broker.now + timedelta(seconds=59), expires_in=60).submit()
