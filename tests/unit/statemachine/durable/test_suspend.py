"""Tests of tasks that are suspended while they wait."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.errors import InvalidRequest
from tq.model.enums import Feature, Outcome, ReportOutcome
from tq.model.task_spec import ON_DONE, Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.store import keys
from tq.store.tables import Table

GROUP = b"g" * 16
HOUR = limits.HOUR_MS


def begun(n: int = 1, **fields: Any) -> tuple[Driver, int]:
    """Return a driver in which task ``n`` is running, and the task's fencing token."""
    d = Driver()
    d.open_session()
    d.submit(n, **fields)
    ((_id, fence),) = d.claim()
    return d, fence


def wait(d: Driver, n: int, fence: int, *ids: bytes, until_ms: int | None = None, **how: bool) -> Any:
    items = [[id, how.get("is_own", True)] for id in ids]
    return d.report(id_of(n), fence, Outcome.WAIT, [items, until_ms, how.get("is_further", True)])


def rows_at(d: Driver, id: bytes) -> int:
    """Count the rows of the tasks that wait, or have waited, for ``id``."""
    count = 0
    for start in (keys.children(id, 0), keys.dependent(id)):
        count += len(d.txn.scan(Table.KEYS, start, keys.prefix_end(start), 9_999))
    return count


def test_first_finished_child_resumes_task_ahead_of_newer_tasks() -> None:
    d, fence = begun()
    d.submit(2, 3, priority=200)
    d.submit(4)
    assert wait(d, 1, fence, id_of(2), id_of(3)) == ReportOutcome.APPLIED
    shown = d.view(1)
    assert (shown["state"], shown["reason"], shown["attempt"], shown["history"]) == ("waiting", "asleep", 0, [])
    fences = dict(d.claim(2))
    d.complete(id_of(3), fences[id_of(3)])
    assert (d.state(1), d.view(1)["reason"]) == ("pending", None)
    assert [id for id, _ in d.claim(9)] == [id_of(1), id_of(4)]
    d.complete(id_of(2), fences[id_of(2)])
    assert (d.state(1), d.view(1)["attempt"]) == ("running", 1)


def test_stale_wait_rows_do_not_resume_task() -> None:
    d, fence = begun()
    d.submit(2, 3, priority=200)
    wait(d, 1, fence, id_of(2), until_ms=d.now_ms + HOUR)
    fences = dict(d.claim(2))
    d.now_ms += HOUR
    assert d.advance(Timer.WAKE) == 1
    ((_id, fence),) = d.claim()
    wait(d, 1, fence, id_of(3))
    assert (rows_at(d, id_of(2)), rows_at(d, id_of(3))) == (0, 2)
    d.complete(id_of(2), fences[id_of(2)])
    assert d.state(1) == "waiting"
    d.complete(id_of(3), fences[id_of(3)])
    assert d.state(1) == "pending"


def test_timer_resumes_task_unless_already_resumed() -> None:
    d, fence = begun()
    d.submit(2, priority=200)
    until_ms = d.now_ms + HOUR
    wait(d, 1, fence, id_of(2), until_ms=until_ms)
    assert (d.view(1)["due_ms"], queries.next_due_ms(d.txn, Timer.WAKE, d.settings)) == (until_ms, until_ms)
    d.complete(*d.claim()[0])
    assert queries.next_due_ms(d.txn, Timer.WAKE, d.settings) is None
    ((_id, fence),) = d.claim()
    wait(d, 1, fence, until_ms=d.now_ms)
    assert d.state(1) == "pending", "it is over"


@pytest.mark.parametrize("how", ["ended", "purged", "unknown", "group"])
def test_finished_child_resumes_task_in_same_entry(how: str) -> None:
    d, fence = begun()
    id = id_of(2)
    if how == "group":
        id = GROUP
        d.execute(c.SubmitGroups([encode(Spec(id_of(2), "echo", b""))], [[GROUP, "all", None, [id_of(2)], []]], None))
        d.complete(*d.claim()[0])
    elif how != "unknown":
        d.submit(2)
        d.execute(c.Cancel([id], 0))
    if how == "purged":
        d.execute(c.Purge(d.new_operation_id(), [id]))
    wait(d, 1, fence, id_of(3), id)
    assert d.state(1) == "pending"


@pytest.mark.parametrize("first", [0, 1])
def test_parent_and_child_outcomes_share_a_report(first: int) -> None:
    d = Driver()
    d.open_session()
    d.submit(1, 2)
    fences = dict(d.claim(2))
    items: list[list[Any]] = [
        [id_of(1), fences[id_of(1)], int(Outcome.WAIT), [[[id_of(2), True]], None, True]],
        [id_of(2), fences[id_of(2)], int(Outcome.COMPLETE), ["text/plain", b"two"]],
    ]
    assert d.execute(c.Report(SESSION, [items[first], items[1 - first]], 7)) == [ReportOutcome.APPLIED] * 2
    assert d.state(1) == "pending"


def test_repeated_wait_outcome_is_already() -> None:
    d, fence = begun()
    d.submit(2, priority=200)
    wait(d, 1, fence, id_of(2))
    assert wait(d, 1, fence, id_of(2)) == ReportOutcome.ALREADY
    d.complete(*d.claim()[0])
    d.claim()
    assert wait(d, 1, fence, id_of(2)) == ReportOutcome.ALREADY
    assert wait(d, 1, fence, id_of(3))[0] == ReportOutcome.STALE


def test_run_without_progress_counts_as_attempt() -> None:
    d, fence = begun()
    for attempt in range(1, limits.ATTEMPTS_DEFAULT):
        wait(d, 1, fence, until_ms=d.now_ms, is_further=False)
        assert (d.state(1), d.view(1)["attempt"]) == ("pending", attempt)
        ((_id, fence),) = d.claim()
    wait(d, 1, fence, until_ms=d.now_ms + HOUR, is_further=False)
    shown = d.view(1)
    assert (shown["state"], shown["reason"], shown["error"][0]) == ("dead", "attempts", "NoProgress")


def test_task_cannot_await_itself() -> None:
    d, fence = begun()
    wait(d, 1, fence, id_of(1))
    assert d.state(1) == "dead"


@pytest.mark.parametrize("is_further", [True, False])
def test_await_cycle_is_rejected(is_further: bool) -> None:
    """The failure is permanent, including on the last attempt."""
    d, fence = begun(retry=Retry(1))
    d.submit(2, depends_on=((id_of(1), ON_DONE),))
    wait(d, 1, fence, id_of(9), id_of(2), until_ms=d.now_ms + HOUR, is_further=is_further)
    assert (d.state(1), d.view(1)["reason"]) == ("dead", "futile")
    assert f"deadlock: {id_of(2).hex()}" in d.view(1)["error"][1]


@pytest.mark.parametrize("ahead", [0, 300])
def test_child_with_parents_order_key_is_rejected(ahead: int) -> None:
    d, fence = begun(order_key="ana")
    ids = list(range(10, 11 + ahead))
    d.submit(*ids[:-1])
    d.submit(ids[-1], order_key="ana")
    wait(d, 1, fence, *map(id_of, ids))
    assert d.state(1) == "dead"
    assert f"{id_of(ids[-1]).hex()} needs the order key 'ana'" in d.view(1)["error"][1]


def test_suspended_task_keeps_keys_but_frees_capacity() -> None:
    d, fence = begun(order_key="ana", concurrency_key=("c", 1), unique=("u", 0))
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["max_length", 1], ["concurrency", 1]]))
    wait(d, 1, fence, until_ms=d.now_ms + HOUR)
    assert d.submit(2, unique=("u", 0))[0][2] == id_of(1), "a duplicate"
    assert (d.queues()[0]["waiting"], d.queues()[0]["asleep"]) == (1, 1)
    d.submit(3, concurrency_key=("c", 0))
    ((id, fence),) = d.claim(2)
    assert id == id_of(3)
    d.complete(id, fence)
    d.submit(4, order_key="ana")
    assert d.claim() == []
    d.restart()
    d.now_ms += HOUR
    d.advance(Timer.WAKE)
    assert [id for id, _ in d.claim()] == [id_of(1)]


@pytest.mark.parametrize("how", ["cancel", "deadline", "cancelled as it began to wait", "woken, and cancelled"])
def test_children_end_with_suspended_task(how: str) -> None:
    d, fence = begun(deadline_ms=HOUR)
    d.submit(*range(2, 8))
    d.submit(8, depends_on=((id_of(4), ON_DONE),))
    d.submit(9, priority=200)
    ((_id, other),) = d.claim()
    if how.startswith("cancelled"):
        d.execute(c.Cancel([id_of(1)], 1_000))
    items = [[id_of(n), n != 3] for n in range(2, 8)] + [[id_of(9), True]]
    body = [items, d.now_ms + 2 * HOUR, True]
    assert d.report(id_of(1), fence, Outcome.WAIT, body) == ReportOutcome.APPLIED
    assert d.report(id_of(1), fence, Outcome.WAIT, body) == ReportOutcome.ALREADY
    if how.startswith("woken"):
        d.complete(id_of(9), other)
        assert d.state(1) == "pending"
    if how.endswith("cancel") or how.startswith("woken"):
        d.execute(c.Cancel([id_of(1)], 1_000))
    elif how == "deadline":
        d.now_ms += HOUR
        d.advance(Timer.DEADLINE)
    assert d.state(1) == ("dead" if how == "deadline" else "cancelled")
    states = [d.state(n) for n in range(2, 8)]
    assert states == ["cancelled", "pending", "pending", "cancelled", "cancelled", "cancelled"], "another's, awaited"
    assert queries.next_due_ms(d.txn, Timer.WAKE, d.settings) is None


def test_awaited_results_are_retained_until_next_run() -> None:
    d, fence = begun()
    d.submit(2, priority=200, result_ttl_ms=1_000)
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["finished_keep_ms", 1_000]]))
    wait(d, 1, fence, id_of(2))
    d.complete(*d.claim()[0])
    for _ in range(3):
        d.now_ms += limits.DAY_MS
        for kind in (Timer.RESULT_TTL, Timer.KEPT):
            d.advance(kind)
    assert d.view(2)["result"] == b"r"
    d.complete(*d.claim()[0])
    for _ in range(3):
        d.now_ms += 9 * limits.DAY_MS
        d.advance(Timer.KEPT)
    assert queries.count_tasks(d.txn)["completed"] == 0
    assert d.txn.scan(Table.KEYS, b"j", b"k", 9) == []


@pytest.mark.parametrize("is_group", [False, True])
def test_kept_for_task_is_retained_until_owner_ends(is_group: bool) -> None:
    """The task is retained through any number of waits for other tasks."""
    d, fence = begun()
    child = Spec(id_of(2), "echo", b"", kept_for=id_of(1), priority=200)
    d.execute(c.SubmitGroups([encode(child)], [[GROUP, "all", None, [child.id], []]] if is_group else [], None))
    wait(d, 1, fence, GROUP if is_group else child.id)
    d.complete(*d.claim()[0])
    for _ in range(9):
        ((_id, fence),) = d.claim()
        d.now_ms += limits.DAY_MS
        wait(d, 1, fence, until_ms=d.now_ms)
        for kind in (Timer.RETENTION, Timer.RESULT_TTL, Timer.KEPT, Timer.GROUP_KEPT):
            d.advance(kind)
    assert d.view(2)["result"] == b"r"
    d.complete(*d.claim()[0])
    for _ in range(9):
        d.now_ms += 9 * limits.DAY_MS
        for kind in (Timer.RETENTION, Timer.KEPT, Timer.GROUP_KEPT):
            d.advance(kind)
        d.execute(c.DependentsStep())
    assert queries.count_tasks(d.txn)["completed"] == 0
    assert d.txn.scan(Table.KEYS, b"j", b"k", 9) == []


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize("is_own", [False, True])
def test_kept_for_task_cannot_be_purged_manually(is_group: bool, is_own: bool) -> None:
    """A task that the function submitted is retained until it finishes. Any other is retained until it resumes."""
    d, fence = begun()
    children = [Spec(id_of(n), "echo", b"", priority=200) for n in (2, 3)]
    if is_own:
        children[0] = children[0]._replace(kept_for=id_of(1))
    rows = [[GROUP, "all", None, [child.id for child in children], []]]
    d.execute(c.SubmitGroups([encode(child) for child in children], rows if is_group else [], None))
    awaited = GROUP if is_group else id_of(2)
    wait(d, 1, fence, awaited)
    for _ in children:
        d.complete(*d.claim()[0])
    assert d.state(1) == "pending"

    def purge() -> list[bool]:
        """Try to purge by ID and by filter."""
        ((_state, refused),) = d.execute(c.Purge(d.new_operation_id(), [awaited]))
        operation = d.new_operation_id()
        d.execute(c.JobBegin(operation, 1, Filter.from_map({"state": "completed"}).to_command()))
        d.execute(c.JobStep(operation, 500))
        return [refused is None, queries.state_of(d.txn, id_of(2)) is None]

    assert purge() == [False, False]
    ((_id, fence),) = d.claim()
    wait(d, 1, fence, until_ms=d.now_ms)
    if is_own:
        assert purge() == [False, False]
        d.execute(c.Cancel([id_of(1)], 0))
    assert purge() == [True, True]


@pytest.mark.parametrize(
    "body",
    [
        None,
        [[], None, True],
        [[[b"short", True]], None, True],
        [[[id_of(2), True]], -1, True],
        [[[id_of(2)]], 1, True],
        [[[id_of(2), False]], None, None],
        [[[id_of(2), False]] * (limits.AWAITED_MAX + 1), None, True],
        [[[id_of(2), False]], None, True, [b"short"]],
        [[[id_of(2), False]], None, True, [], [""]],
        [[], None, True, [], []],
        [[], 1, True, [], [], []],
    ],
)
def test_malformed_wait_body_is_rejected(body: Any) -> None:
    d, fence = begun()
    before = d.digest()
    assert isinstance(d.execute(c.Report(SESSION, [[id_of(1), fence, int(Outcome.WAIT), body]], 0)), InvalidRequest)
    assert d.digest() == before


@pytest.mark.parametrize("is_asleep", [True, False])
def test_cancel_reaches_over_a_thousand_children(is_asleep: bool) -> None:
    d, fence = begun()
    ids = [id_of(n) for n in range(2, 2 + limits.AWAITED_MAX + 500)]
    for at in range(0, len(ids), 500):
        d.submit(*range(2 + at, 502 + at))
    awaited = [[id, True] for id in ids[: limits.AWAITED_MAX]]
    if not is_asleep:
        d.execute(c.Cancel([id_of(1)], 10_000))
    body = [awaited, None, True, ids[limits.AWAITED_MAX :]]
    assert d.report(id_of(1), fence, Outcome.WAIT, body) == ReportOutcome.APPLIED
    assert d.report(id_of(1), fence, Outcome.WAIT, body) == ReportOutcome.ALREADY
    assert d.state(1) == ("waiting" if is_asleep else "cancelled")
    if is_asleep:
        d.execute(c.Cancel([id_of(1)], 0))
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
    assert queries.count_tasks(d.txn)["cancelled"] == 1 + len(ids)


def test_retry_overtakes_the_cancellation_of_a_child() -> None:
    d = Driver()
    d.open_session(types=("echo", *Feature))
    d.submit(1)
    ((id, fence),) = d.claim()
    d.submit(2)
    d.execute(c.StepsAppend([[id, fence, 0, b"row", None, True]]))
    d.report(id, fence, Outcome.WAIT, [[[id_of(2), True]], None, True])
    d.apply(c.Cancel([id], 0), c.Retry(d.new_operation_id(), [id]))
    assert (d.state(1), d.state(2)) == ("pending", "pending")
