"""A returned workflow starts only when its task reports it, unless that would make a correct program fail."""

from contextlib import contextmanager
from itertools import product
from uuid import UUID

import pytest
from structlog.testing import capture_logs

from tests.unit.app.workflows.campaigns import (
    BATCH,
    SHAPES,
    SIZES,
    USERS,
    campaign,
    chain,
    fail,
    finish,
    kill,
    small_batches,
    time_out,
)
from tq import Debounce, Finished, Middleware, Retry, Unique, as_completed, current, group, step
from tq.broker.leader.services.log_dropped_work import DISCARDED_WORKFLOW_EVENT, REPEATED_WORKFLOW_EVENT
from tq.cli import work_check
from tq.store.tables import Table
from tq.web.ui.render import REASONS, summarize_task

__all__ = ["small_batches"]

OTHERS = [100 + user for user in USERS]
ID, ONCE = str(UUID(int=1)), Retry(max_attempts=1)
LATE = Retry(backoff_base=100, jitter=0)
pytestmark = pytest.mark.roles(app="operator", reason="changes queues, and retries and updates tasks")


def with_options(options):
    """Return a group whose members have the same keys in every attempt, although their arguments differ."""
    return lambda send, users: group(send.options(**options(user % 100)).task(user) for user in users)


CHANGING_SHAPES = {
    **{name: SHAPES[name] for name in ("group", "chain", "nested", "two groups")},
    "chains": lambda send, users: group(chain(send, half) for half in (users[:5], users[5:])),
    "idempotency keys": with_options(lambda user: {"idempotency_key": f"to:{user}"}),
    "ids": with_options(lambda user: {"id": str(UUID(int=user + 1))}),
    "unique keys": with_options(lambda user: {"unique": f"to:{user}"}),
    "timed keys": with_options(lambda user: {"unique": Unique(f"to:{user}", seconds=3600)}),
    "order key": with_options(lambda _user: {"order_key": "all"}),
    "delays": with_options(lambda user: {"delay": 1 + user}),
}


class Afterwards(Middleware):
    """Calls ``action`` once, between the submission of the workflow and its report."""

    def __init__(self, action):
        self.actions = [action]

    def around(self, ctx, call_next):
        outcome = call_next()
        if ctx.type == "plan" and self.actions:
            self.actions.pop()(outcome)
        return outcome


def roll_back(_outcome):
    raise ConnectionError("the commit has failed")


def leader_of(rig):
    runtime = rig.broker._runtime
    return runtime.broker(runtime.leader())


@contextmanager
def interrupted(shape, **options):
    """Yield a rig whose first attempt has submitted its workflow without reporting it, and waits for its backoff."""
    with campaign(shape, after=0, middleware=[Afterwards(roll_back)], **{"retry": LATE, **options}) as rig:
        rig.broker.worker(rig.app, queues=["send"])
        rig.handle = rig.plan.submit()
        rig.broker.advance(1)
        yield rig


def explain(rig, id):
    return rig.broker.client.explain(id).facts


def first_has_id(send, users):
    return group(send.options(id=ID if user % 100 == 0 else None).task(user) for user in users)


# ---- Only the reported workflow starts ----


@pytest.mark.parametrize(("shape", "action"), [*product(CHANGING_SHAPES, [fail]), ("group", kill), ("ids", time_out)])
@pytest.mark.parametrize(("edition", "after"), [(2026, 2 * BATCH), (2027, 2 * BATCH), (2027, len(USERS))])
def test_only_the_last_attempts_calls_start(shape, action, edition, after):
    with campaign(CHANGING_SHAPES[shape], action, after=after, audiences=(USERS, OTHERS), edition=edition) as rig:
        handle = rig.plan.submit()
        finish(rig)
        assert (handle.status().state, sorted(rig.sent), rig.runs) == ("completed", OTHERS, 2)
        facts = explain(rig, handle.id)
        assert (facts["discarded_workflows"], "has_repeated_workflow" in facts) == (1, False)


@pytest.mark.parametrize("edition", [2026, 2027])
def test_changed_call_keeps_its_explicit_id(edition):
    def shape(send, users):
        return send.options(id=ID).task(users[0])

    with interrupted(shape, audiences=(USERS, OTHERS), edition=edition) as rig:
        assert (rig.handle.result(), rig.sent, rig.runs) == (100, [100], 2)


def test_workflow_starts_if_the_next_attempt_returns_a_value():
    with interrupted(lambda send, users: users and SHAPES["group"](send, users), audiences=(USERS, None)) as rig:
        rig.broker.run_until_done()
        assert (rig.handle.result(), sorted(rig.sent)) == (None, USERS)


@pytest.mark.parametrize("option", ["expires_in", "deadline", "delay"])
def test_times_count_from_the_report(option):
    with interrupted(with_options(lambda _user: {option: 50})) as rig:
        rig.broker.advance(110)
        assert sorted(rig.sent) == ([] if option == "delay" else USERS)
        assert rig.handle.result() == USERS


def test_staged_tasks_keep_their_place_under_an_order_key():
    with interrupted(CHANGING_SHAPES["order key"]) as rig:
        rig.send.options(order_key="all").submit(99)
        rig.broker.run_until_done()
        assert rig.sent == [*USERS, 99]


@pytest.mark.parametrize("shape", sorted(SHAPES))
@pytest.mark.parametrize("is_complete", [False, True])
def test_discarded_workflow_leaves_no_rows(shape, is_complete):
    size = SIZES.get(shape, len(USERS))
    with campaign(shape, after=size if is_complete else min(size, 2 * BATCH), retry=ONCE) as rig:
        owner = UUID(rig.plan.submit().id).bytes
        rig.broker.advance(5)
        txn = leader_of(rig).txn
        rows = [row for table in (Table.TASKS, Table.KEYS, Table.TIMERS) for row in txn.scan(table, b"\0", None, 100)]
        declarations = b"a"  # The prefix of the workers' manifests.
        assert [key for key, _raw in rows if owner not in key and not key.startswith(declarations)] == []
        assert not txn.count(Table.TOMBSTONES)


@pytest.mark.parametrize("edition", [2026, 2027])
def test_hooks_and_cleanups_do_not_keep_discarded_keys(edition):
    def shape(_send, users):
        return group(careful.options(idempotency_key=f"to:{user % 100}").task(user) for user in users)

    states = []
    with campaign(shape, audiences=(USERS, OTHERS), edition=edition) as rig:

        @rig.app.durable_task(name="careful", queue="send", wait_for_cleanup=True)
        def careful(user: int) -> int:
            return user

        @rig.app.on_finished(careful, queue="send")
        def note(task: Finished[int]) -> None:
            states.append(task.state)

        rig.disturb.type = "careful"
        rig.broker.worker(rig.app, queues=["send"])
        assert rig.plan.submit().result() == OTHERS
        rig.broker.run_until_done()
        assert states == ["completed"] * len(OTHERS)


def test_debounced_member_outlives_its_discarded_group():
    def shape(send, users):
        return group([send.options(unique=Debounce(f"key:{users[0]}", 500)).task(users[0]), send.task(users[1])])

    with interrupted(shape, retry=ONCE) as rig:
        rig.broker.run_until_done()
        assert rig.sent == [0]


# ---- Early activation ----


def poll(rig, id):
    while rig.broker.client.get(id).state != "completed":
        assert not current().wait_cancelled(0.1)


WAITS = {
    "client": lambda rig, id: rig.app.client.wait(id, 3),
    "as_completed": lambda rig, id: list(as_completed([rig.app.handle(id)], timeout=3)),
    "polling": poll,
}


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("target", ["member", "group", "successor"])
def test_middleware_can_wait_for_a_part(wait, target):
    def action(delegation):
        ids = {"member": ID, "group": str(UUID(bytes=delegation.id))}
        WAITS[wait](rig, ids.get(target) or rig.send.options(order_key="all").submit(99).id)

    def shape(send, users):
        return first_has_id(send.options(order_key="all"), users)

    with campaign(shape, after=0, middleware=[Afterwards(action)], retry=ONCE) as rig:
        rig.broker.worker(rig.app, queues=["send"])
        assert rig.plan.submit().result() == USERS


@pytest.mark.parametrize("shape", ["small group", "chain", "nested", "task"])
@pytest.mark.parametrize("has_holder", [False, True])
def test_middleware_can_wait_for_a_workflow_behind_a_part(shape, has_holder):
    def action(_delegation):
        SHAPES[shape](rig.send.options(order_key="all"), OTHERS).submit().result(timeout=3)

    with campaign(CHANGING_SHAPES["order key"], after=0, middleware=[Afterwards(action)], retry=ONCE) as rig:

        @rig.app.task(name="hold", queue="send", order_key="all", retry=Retry(backoff_base=1, jitter=0))
        def hold() -> None:
            if current().attempt == 1:
                raise ConnectionError("the task keeps its order key during the backoff")

        rig.broker.worker(rig.app, queues=["send"])
        if has_holder:
            hold.submit()
        assert rig.plan.submit().result() == USERS


NEEDS = {
    "stream": lambda rig: list(rig.send.handle(ID).stream()),
    "duplicate": lambda rig: rig.send.options(id=ID).submit(0),
    "dependent": lambda rig: rig.send.options(depends_on=[ID]).submit(99),
    "update": lambda rig: rig.broker.client.update(ID, priority=200),
    "wait": lambda rig: rig.broker.client.wait(ID, 1),
    "signal": lambda rig: rig.app.signal("go", int).send(ID, 1),
    "retry": lambda rig: (rig.broker.client.cancel(ID), rig.broker.client.retry(ID)),
}


@pytest.mark.parametrize("need", NEEDS)
def test_workflow_starts_early_for_another_caller_and_its_repeat_is_reported(need, caplog):
    def shape(send, users):
        return (first_has_id if users is USERS else SHAPES["group"])(send, users)

    with interrupted(shape, audiences=(USERS, OTHERS)) as rig:
        NEEDS[need](rig)
        rig.broker.advance(1)
        assert set(USERS) <= set(rig.sent)
        assert rig.handle.result() == OTHERS
        assert explain(rig, rig.handle.id)["has_repeated_workflow"]
    assert REPEATED_WORKFLOW_EVENT in caplog.text


@pytest.mark.parametrize("read", ["get", "explain", "workflow"])
def test_reading_a_staged_task_does_not_start_it(read):
    with interrupted(first_has_id) as rig:
        for _ in range(3):
            getattr(rig.broker.client, read)(rig.broker.client.get(ID).group if read == "workflow" else ID)
        rig.broker.advance(1)
        assert rig.sent == []


@pytest.mark.parametrize("bounded_from", [0, 5])
def test_workflow_with_a_bounded_queue_starts_immediately_and_may_change(bounded_from):
    def shape(send, users):
        return group(send.options(queue="small" if user % 100 >= bounded_from else "send").task(user) for user in users)

    with campaign(shape, audiences=(USERS, OTHERS), retry=LATE) as rig:
        rig.broker.client.set_queue("small", max_length=20)
        rig.broker.worker(rig.app, queues=["send", "small"])
        handle = rig.plan.submit()
        rig.broker.advance(1)
        assert sorted(rig.sent) == USERS[: 2 * BATCH]
        assert handle.result() == OTHERS
        assert explain(rig, handle.id)["has_repeated_workflow"]


def test_repeat_of_a_plain_task_with_a_step_history_is_reported():
    def shape(send, users):
        step(lambda: None, name="prepare")()
        return SHAPES["group"](send, users)

    with interrupted(shape, audiences=(USERS, OTHERS), edition=2026) as rig:
        assert (rig.handle.result(), sorted(rig.sent)) == (OTHERS, USERS + OTHERS)
        assert explain(rig, rig.handle.id)["has_repeated_workflow"]


def test_middleware_that_calls_the_function_twice_starts_both_workflows():
    class Twice(Middleware):
        def around(self, ctx, call_next):
            if ctx.type == "plan":
                call_next()
            return call_next()

    with campaign("group", after=0, audiences=(USERS, OTHERS), middleware=[Twice()]) as rig:
        handle = rig.plan.submit()
        finish(rig)
        assert (handle.result(), sorted(rig.sent)) == (OTHERS, USERS + OTHERS)


# ---- Reporting ----


def test_staged_tasks_are_shown_as_waiting_for_their_owner():
    with interrupted(first_has_id) as rig:
        facts, (queue,) = explain(rig, ID), rig.broker.client.queues(name="send")
        assert (facts["state"], facts["reason"], facts["staged_by"]) == ("waiting", "staged", rig.handle.id)
        assert explain(rig, rig.handle.id)["staged_tasks"] == len(USERS)
        assert (queue.waiting, queue.pending_total, queue.blocked) == (len(USERS), 0, 0)


def test_doctor_and_the_web_ui_describe_staged_and_discarded_tasks():
    with interrupted(first_has_id, audiences=(USERS, OTHERS)) as rig:
        assert summarize_task(rig.broker.client.get(ID)) == REASONS["staged"]
        rig.handle.result()
        (note,) = rig.broker.client._declarations().notes
        assert (note["kind"], rig.handle.id in work_check.describe(note)) == ("discarded_workflow", True)


def test_every_discarded_workflow_is_logged():
    middleware = Afterwards(roll_back)
    middleware.actions *= 2
    with (
        capture_logs() as lines,
        campaign("group", after=0, audiences=(USERS, OTHERS[:4], [7]), middleware=[middleware]) as rig,
    ):
        handle = rig.plan.submit()
        finish(rig)
        rig.send.options(delay=1).submit(0).result()  # An idle test broker skips its periodic work, which logs.
        assert explain(rig, handle.id)["discarded_tasks"] == len(USERS) + 4
    logged = [(line["id"], line["tasks"]) for line in lines if line["event"] == DISCARDED_WORKFLOW_EVENT]
    assert logged == [(UUID(handle.id).hex, len(USERS)), (UUID(handle.id).hex, 4)]
