"""Changing a queued task's due time, priority and payload."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

import tq
from tests.support.outbox import begin_outbox
from tq import App, Conflict, InvalidRequest, InvalidState, NotFound, Priority, Retry, Unique, group
from tq.contrib.outbox import Relay, statements
from tq.testing import inline, memory_broker
from tq.worker.attempts.warnings import MISSING_OPTIONS_EVENT

HOUR = 3_600
app = App()
runs = []


@app.task
def note(name: str = "a") -> str:
    runs.append(name)
    return name


@app.task
def count(names: list[str]) -> int:
    return len(names)


@app.task(retry=Retry(max_attempts=3, backoff_base=HOUR, jitter=0))
def fail_once() -> int:
    if tq.current().attempt == 1:
        raise ConnectionError
    return tq.current().attempt


@app.task
async def work() -> None:
    await asyncio.sleep(60)


@app.task
def nap() -> None:
    tq.sleep(HOUR)


@pytest.fixture
def broker():
    runs.clear()
    with memory_broker() as broker:
        broker.use(app)
        yield broker


@pytest.mark.parametrize("delay", [None, 10, HOUR], ids=["pending", "later", "earlier"])
@pytest.mark.parametrize(
    "update",
    [
        lambda handle, now: handle.update(delay=60),
        lambda handle, now: handle.update(not_before=now + timedelta(seconds=60), priority=0),
        lambda handle, now: asyncio.run(handle.aupdate(delay=timedelta(minutes=1))),
        lambda handle, now: app.client.update(Unique("key"), delay=60),
    ],
    ids=["delay", "not_before", "async", "key"],
)
def test_task_runs_once_at_its_new_time(broker, delay, update):
    assert update(note.options(delay=delay, unique="key").submit(), broker.now) == "scheduled"
    broker.worker(app)
    broker.advance(59)
    assert runs == []
    broker.advance(2)
    assert runs == ["a"]
    broker.run_until_done()
    assert runs == ["a"]


@pytest.mark.parametrize("options", [{}, {"concurrency_key": "k"}, {"fair_key": "k"}], ids=str)
def test_only_a_new_priority_changes_a_pending_tasks_place(broker, options):
    a, _b, c, d = (note.options(**options).submit(name) for name in "abcd")
    assert [a.update(delay=0), d.update(priority=200), c.update(priority=200)] == ["pending"] * 3
    broker.worker(app, concurrency=1)
    broker.run_until_done()
    assert runs == list("dcab")


def test_backoff_moves_and_keeps_the_attempts_and_the_order_key(broker):
    handle = fail_once.options(order_key="k").submit()
    note.options(order_key="k").submit()
    broker.worker(app)
    broker.advance(1)
    handle.update(delay=10)
    broker.advance(9)
    assert runs == []
    assert handle.result(timeout=2) == 2


def test_postponed_tasks_keep_the_concurrency_of_their_idle_key(broker):
    handles = [work.options(concurrency_key="k", concurrency=2).submit() for _ in range(3)]
    for handle in handles:
        handle.update(delay=48 * HOUR)
    broker.advance(48 * HOUR)
    broker.worker(app)
    broker.advance(5)
    assert sorted(handle.status().state for handle in handles) == ["pending", "running", "running"]


def test_original_submission_remains_a_duplicate(broker):
    task = note.options(delay=HOUR, idempotency_key="k")
    handle = task.submit()
    handle.update(delay=60, priority=7)
    assert task.submit().id == handle.id
    assert handle.status().priority == 7


@pytest.mark.parametrize("is_saved", [False, True])
def test_workflow_of_one_call_can_be_updated(broker, is_saved):
    handle = note.options(delay=HOUR).task().submit()
    assert (app.workflow(handle.id) if is_saved else handle).update(delay=0, priority=7) == "pending"
    assert handle.status().priority == 7


def test_update_to_the_default_priority_is_not_a_missing_option():
    own_app = App()
    urgent = own_app.task(name="urgent", priority=Priority.HIGH)(lambda: None)
    with memory_broker() as broker:
        worker = broker.run(own_app)
        handle = urgent.options(delay=HOUR).submit()
        handle.update(delay=0, priority=Priority.NORMAL)
        handle.result()
        assert MISSING_OPTIONS_EVENT not in dict(worker.log_events)


def started(task, *, then_kill=False):
    def prepare(broker):
        handle, worker = task.submit(), broker.worker(app)
        broker.advance(10)
        if then_kill:
            worker.kill()
            broker.advance(60)
        return handle

    return prepare


REJECTED = {
    "running": started(work),
    "completed": started(note),
    "sleeping": started(nap),
    "crashed": started(work, then_kill=True),
    "order key": lambda broker: note.options(order_key="k").submit(),
    "expiry": lambda broker: note.options(expires_in=60).submit(),
    "deadline": lambda broker: note.options(deadline=60).submit(),
    "waiting step": lambda broker: note.task().then(note).submit().steps[1],
    "workflow": lambda broker: note.task().then(note).submit(),
    "saved workflow": lambda broker: app.workflow(note.task().then(note).submit().id),
    "call with an error handler": lambda broker: note.task().on_failure(note).submit(),
    "group": lambda broker: group([note.task()]).submit(),
    "group by ID": lambda broker: app.handle(group([note.task()]).submit().id),
}


@pytest.mark.parametrize("prepare", REJECTED.values(), ids=REJECTED)
def test_rejected_update_changes_nothing(broker, prepare):
    def describe_all():
        return [(task.state, task.due_at, task.priority) for task in broker.client.list().tasks]

    handle = prepare(broker)
    before = describe_all()
    with pytest.raises(InvalidState):
        handle.update(delay=60, priority=1)
    assert describe_all() == before


@pytest.mark.parametrize(
    "arguments",
    [{}, {"delay": -1}, {"delay": 0, "not_before": 0}, {"priority": 256}, {"not_before": datetime(2030, 1, 1)}],
    ids=str,
)
def test_invalid_arguments_are_rejected(broker, arguments):
    with pytest.raises(InvalidRequest):
        note.submit().update(**arguments)


each_change_by_key = pytest.mark.parametrize(
    "change",
    [lambda: app.client.update(Unique("k"), delay=5 * HOUR), lambda: app.client.cancel(Unique("k"))],
    ids=["update", "cancel"],
)


@each_change_by_key
def test_key_needs_exactly_one_holder(broker, change):
    first = note.options(unique="k").submit()
    first.cancel()
    with pytest.raises(NotFound):
        change()
    note.options(unique="k").submit()
    broker.client.retry(first.id)
    with pytest.raises(Conflict):
        change()


@pytest.mark.parametrize("unique", ["k", Unique("k", during="pending"), Unique("k", seconds=HOUR)])
def test_cancel_by_key(unique):
    with inline(app):
        handle = note.options(unique=unique, delay=timedelta(days=3_000)).submit()
        assert app.client.cancel(Unique("k")) == handle.status().state == "cancelled"


def test_cancel_by_key_waits_for_a_running_task(broker):
    broker.run(app)
    handle = work.options(unique="k").submit()
    broker.advance(1)
    assert app.client.cancel(Unique("k"), wait=30) == handle.status().state == "cancelled"


@pytest.fixture
def with_outbox(tmp_path):
    runs.clear()
    with closing(sqlite3.connect(tmp_path / "db")) as database, memory_broker(start=datetime.now(UTC)) as broker:
        database.executescript(";".join(statements("sqlite")))
        broker.run(app)
        yield broker, database, Relay(f"sqlite:///{tmp_path}/db", app)


@each_change_by_key
def test_key_selects_a_task_once_it_has_left_the_outbox(with_outbox, change):
    broker, database, relay = with_outbox
    with database, begin_outbox(database):
        note.options(unique="k", delay=HOUR).submit()
    with pytest.raises(NotFound):
        change()
    relay.send()
    change()
    broker.advance(2 * HOUR)
    assert runs == []


def test_workflow_from_several_outbox_rows_is_cancelled_through_its_dependencies(with_outbox):
    broker, database, relay = with_outbox
    with database, begin_outbox(database):
        id = group(note.options(delay=HOUR).task() for _ in range(1_001)).then(count).submit().id
    relay.send()
    with pytest.raises(InvalidState):
        app.workflow(id).cancel()
    app.client.cancel_many([id, *dict(app.client.get(id).depends_on)])
    broker.advance(2 * HOUR)
    assert runs == []


def test_update_is_rejected_in_an_outbox_block(broker):
    handle = note.submit()
    with closing(sqlite3.connect(":memory:")) as database, begin_outbox(database), pytest.raises(InvalidState):
        handle.update(delay=60)
    assert handle.status().state != "scheduled"


@pytest.mark.parametrize("by_key", [False, True])
def test_inline_advances_to_the_new_time(by_key):
    with inline(app):
        handle = note.options(unique="k", delay=timedelta(days=3_000)).submit()
        app.client.update(Unique("k") if by_key else handle.id, delay=HOUR)
        assert handle.status().state == "completed"


def test_inline_advances_past_the_delay_of_a_workflows_retry():
    with inline(app) as broker:
        broker.client.pause("default")
        handle = note.task().then(note).submit()
        handle.cancel()
        broker.client.resume("default")
        broker.client.retry_workflow(handle.id, delay=30)
        assert handle.status().state == "completed"


@each_change_by_key
@pytest.mark.parametrize("caller", ["function", "step", "plain task"])
def test_replay_cannot_change_the_next_holder_of_a_key(broker, change, caller):
    plans = App()
    call = {"function": change, "step": tq.step(name="change")(change), "plain task": lambda: child.submit().result()}[
        caller
    ]
    child = plans.task(name="change")(change)

    @plans.durable_task(name="plan")
    def plan() -> bool:
        try:
            call()
        except InvalidRequest:
            return False
        tq.sleep(HOUR)
        return True

    broker.run(app)
    broker.run(plans)
    first = note.options(unique="k", delay=HOUR).submit("first")
    handle = plan.submit()
    broker.advance(60)
    first.cancel()
    note.options(unique="k", delay=2 * HOUR).submit("second")
    broker.advance(3 * HOUR)
    assert (runs, handle.result()) == (["second"], caller != "function")


def test_durable_function_may_cancel_by_id_but_not_update(broker):
    plans = App()

    @plans.durable_task(name="plan")
    def plan() -> str:
        handle = note.options(delay=HOUR).submit()
        with pytest.raises(InvalidRequest):
            handle.update(delay=0)
        return app.client.cancel(handle.id)

    broker.run(plans)
    assert plan.submit().result() == "cancelled"


EDITED = b'{"name": "edited"}'


def test_only_an_operator_replaces_a_payload_and_the_audit_log_records_it(broker):
    handle = note.submit("first")
    with pytest.raises(tq.PermissionDenied):
        app.client.update(handle.id, payload=EDITED, delay=HOUR)
    assert (handle.status().state, broker.client.audit(what="tasks.update")) == ("pending", [])
    broker.client.update(handle.id, payload=EDITED)
    assert [change.facts["new_payload"] for change in broker.client.audit(what="tasks.update")] == [True]


@pytest.mark.parametrize("options", [{}, {"delay": HOUR}, {"fair_key": "k"}, {"idempotency_key": "k"}], ids=str)
def test_task_runs_once_with_its_new_payload(broker, options):
    handle = note.options(**options).submit("first")
    due_at = app.client.get(handle.id).due_at
    broker.client.update(handle.id, payload=EDITED)
    assert app.client.get(handle.id).due_at == due_at
    if "idempotency_key" in options:
        assert note.options(**options).submit("first").id == handle.id
    broker.worker(app)
    broker.run_until_done()
    assert runs == ["edited"]


@pytest.mark.parametrize(
    "options", [{"unique": "k"}, {"order_key": "k"}, {"concurrency_key": "k"}, {"unique": tq.Debounce("k", 5)}], ids=str
)
def test_task_with_a_key_keeps_its_payload(broker, options):
    handle = note.options(**options).submit("first")
    with pytest.raises(InvalidState):
        broker.client.update(handle.id, payload=EDITED)
    broker.run(app)
    assert handle.result() == "first"


def test_new_payload_keeps_the_place_in_the_queue(broker):
    first, _second = note.submit("first"), note.submit("second")
    broker.client.update(first.id, payload=EDITED)
    broker.worker(app, concurrency=1)
    broker.run_until_done()
    assert runs == ["edited", "second"]


def test_started_task_keeps_its_payload(broker):
    handle = fail_once.submit()
    broker.worker(app)
    broker.advance(1)
    before = app.client.get(handle.id)
    assert before.state == "scheduled"
    with pytest.raises(InvalidState):
        broker.client.update(handle.id, payload=EDITED, delay=0)
    after = app.client.get(handle.id)
    assert (after.payload, after.due_at) == (before.payload, before.due_at)
