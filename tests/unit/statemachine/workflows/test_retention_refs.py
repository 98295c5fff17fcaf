"""A workflow is retained as a whole, so that you can retry it days later or inspect the early tasks of a long run."""

from itertools import pairwise
from typing import Any

import attrs
import pytest

from tests.unit.statemachine.driver import CountingTxn, Driver, id_of
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import ON_FAILURE, ON_SUCCESS, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.settings import Settings
from tq.statemachine.views import queries

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
GROUP, OUTER = b"g" * 16, b"o" * 16
TIDY = (Timer.RETENTION, Timer.KEPT, Timer.RESULT_TTL, Timer.GROUP_KEPT, Timer.TOMBSTONE)


@pytest.fixture
def d() -> Driver:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    return d


def wait(d: Driver, days: float) -> None:
    """Advance the time, and run retention every hour as the leader would."""
    end_ms = d.now_ms + int(days * DAY_MS)
    while d.now_ms < end_ms:
        d.now_ms = min(end_ms, d.now_ms + HOUR_MS)
        for kind in TIDY:
            while d.advance(kind):
                pass
        while queries.has_workflow_work(d.txn):
            d.execute(c.DependentsStep())


def chain(d: Driver, *ns: int, takes: bool = False, **options: Any) -> None:
    """Submit tasks that each depend on the previous one."""
    specs = [Spec(id_of(ns[0]), "echo", b"", **options)]
    for before, n in pairwise(ns):
        inputs = ((id_of(before), ""),) if takes else ()
        specs.append(Spec(id_of(n), "echo", b"", depends_on=((id_of(before), ON_SUCCESS),), inputs=inputs))
    d.execute(c.Submit([encode(spec) for spec in specs]))


def remaining_states(d: Driver) -> dict[int, str]:
    """Return the states of the tasks that were not purged, by task number."""
    tasks, _cursor = queries.list_tasks(d.txn, {}, 1_000, None)
    return {int.from_bytes(task["id"]): task["state"] for task in tasks}


def run(d: Driver, *failing: int) -> None:
    while grants := d.claim(100):
        for id, fence in grants:
            if int.from_bytes(id) in failing:
                d.fail(id, fence, permanent=True)
            else:
                d.complete(id, fence)


@pytest.mark.parametrize("takes", [False, True])
def test_late_retry_restores_dependents(d: Driver, takes: bool) -> None:
    chain(d, 1, 2, 3, 4, takes=takes)
    run(d, 2)
    wait(d, 20)
    assert remaining_states(d) == {1: "completed", 2: "dead", 3: "skipped", 4: "skipped"}
    d.execute(c.Retry(d.new_operation_id(), [id_of(2)]))
    run(d)
    assert set(remaining_states(d).values()) == {"completed"}
    wait(d, 4)
    assert remaining_states(d) == {}, "and it leaves as a whole"


def test_unretried_workflow_is_eventually_purged(d: Driver) -> None:
    chain(d, 1, 2, 3, 4, takes=True)
    run(d, 2)
    wait(d, 34)
    assert remaining_states(d) == {}


def test_steps_are_retained_while_later_step_is_unfinished(d: Driver) -> None:
    chain(d, 1, 2, 3)
    d.complete(*d.claim()[0])
    d.complete(*d.claim()[0])
    wait(d, 5)
    assert remaining_states(d) == {1: "completed", 2: "completed", 3: "pending"}
    assert d.view(1)["result"] == b"r"


def test_endless_chain_is_not_retained_forever(d: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tq.statemachine.workflows.retention_refs.VISITS_MAX", 10)
    d.submit(1)
    for n in range(1, 200):
        run(d)
        d.submit(n + 1, depends_on=((id_of(n), ON_SUCCESS),))
        wait(d, 0.25)
    assert len(remaining_states(d)) < 40


def test_long_running_group_keeps_all_results(d: Driver) -> None:
    ids = [id_of(n) for n in range(1, 6)]
    short = Spec(ids[0], "echo", b"", result_ttl_ms=5_000)
    specs = [encode(short), *[encode(Spec(id, "echo", b"")) for id in ids[1:]]]
    d.execute(c.SubmitGroups(specs, [[OUTER, "o", None, [GROUP], []], [GROUP, "g", None, ids, []]]))
    *done, (last, fence) = d.claim(5)
    for id, task_fence in done:
        d.complete(id, task_fence)
    wait(d, 5)
    d.complete(last, fence)
    views, _cursor = queries.group_members(d.txn, GROUP, 2, 10, None)
    assert [task["result"] for task in views] == [b"r"] * 5
    wait(d, 3)
    assert remaining_states(d) == {}
    assert queries.count_tasks(d.txn)["completed"] == 0


def test_failed_group_is_intact_when_retried(d: Driver) -> None:
    ids = [id_of(n) for n in range(1, 5)]
    total = Spec(id_of(9), "echo", b"", depends_on=((GROUP, ON_SUCCESS),), inputs=((GROUP, "*"),))
    d.execute(
        c.SubmitGroups([*[encode(Spec(id, "echo", b"")) for id in ids], encode(total)], [[GROUP, "g", None, ids, []]])
    )
    run(d, 2)
    wait(d, 25)
    assert remaining_states(d) == {1: "completed", 2: "dead", 3: "completed", 4: "completed", 9: "skipped"}
    d.execute(c.Retry(d.new_operation_id(), [GROUP]))
    run(d)
    assert set(remaining_states(d).values()) == {"completed"}


def test_a_queue_with_a_longer_retention_keeps_the_group(d: Driver) -> None:
    d.execute(c.QueueSet(d.new_operation_id(), "default", "ana", [["finished_keep_ms", 5 * DAY_MS]]))
    ids = [id_of(1), id_of(2)]
    specs = [Spec(ids[0], "echo", b""), Spec(ids[1], "echo", b"", queue="short")]
    d.execute(c.QueueSet(d.new_operation_id(), "short", "ana", [["finished_keep_ms", 1_000]]))
    d.open_session(b"s" * 16, queues=("default", "short"))
    d.execute(c.SubmitGroups([encode(spec) for spec in specs], [[GROUP, "g", None, ids, []]]))
    done = [[id, fence, int(Outcome.COMPLETE), ["", b""]] for id, fence in d.claim(2, session=b"s" * 16)]
    d.execute(c.Report(b"s" * 16, done, 0))
    wait(d, 4)
    assert len(remaining_states(d)) == 2
    wait(d, 2)
    assert remaining_states(d) == {}


def test_reference_cycle_is_not_retained(d: Driver) -> None:
    """Task 3 was skipped because of task 2 and depends on the failure of task 1. Task 4 is the reverse."""
    d.submit(1, 2)
    both = (id_of(1), id_of(2))
    d.submit(3, depends_on=((both[0], ON_FAILURE), (both[1], ON_SUCCESS)))
    d.submit(4, depends_on=((both[0], ON_SUCCESS), (both[1], ON_FAILURE)))
    run(d, 1, 2)
    wait(d, 34)
    assert remaining_states(d) == {}


def test_excess_workflows_are_purged_whole() -> None:
    """Running workflows stay complete. Finished ones are purged oldest first, without displacing other tasks."""
    d = Driver(attrs.evolve(Settings(), finished_keep_tasks=10))
    d.open_session(types=("echo", Feature.INPUTS))
    ids = [id_of(n) for n in range(100, 130)]
    specs = [encode(Spec(id, "echo", b"")) for id in ids]
    d.execute(c.SubmitGroups(specs, [[GROUP, "g", None, ids, []]]))
    *done, (last, fence) = d.claim(30)
    for id, task_fence in done:
        d.complete(id, task_fence)
    d.now_ms += 1_000
    chain(d, 1, 2, 3)
    run(d)
    wait(d, 0.1)
    assert len(remaining_states(d)) == 33
    d.complete(last, fence)
    for n in range(1_000, 1_020):
        d.submit(n)
        run(d)
    wait(d, 2)
    assert len(remaining_states(d)) <= 10


def test_dead_task_with_skipped_dependent_can_be_purged(d: Driver) -> None:
    chain(d, 1, 2, 3, takes=True)
    run(d, 2)
    purged = d.execute(c.Purge(d.new_operation_id(), [id_of(2), id_of(1)]))
    assert purged[0][1] is None
    assert purged[1][1] is None, "who needed it cannot run any more"
    assert d.execute(c.Retry(d.new_operation_id(), [id_of(3)]))[0][1][0] == "INVALID_STATE"
    wait(d, 3)
    assert remaining_states(d) == {}


def test_format_upgrade_retains_known_references() -> None:
    d = Driver(format_=None)
    d.open_session(types=("echo", Feature.INPUTS))
    chain(d, 1, 2, 3, takes=True)
    ids = [id_of(n) for n in range(10, 14)]
    d.execute(c.SubmitGroups([encode(Spec(id, "echo", b"")) for id in ids], [[GROUP, "g", None, ids, []]]))
    *rest, (last, fence) = d.claim(5)
    for id, task_fence in rest:
        d.fail(id, task_fence, permanent=True) if id == id_of(1) else d.complete(id, task_fence)
    d.format = FORMAT
    wait(d, 10)
    assert remaining_states(d) == {
        1: "dead",
        2: "skipped",
        3: "skipped",
        **dict.fromkeys(range(10, 13), "completed"),
        13: "running",
    }
    d.complete(last, fence)
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    run(d)
    wait(d, 5)
    assert remaining_states(d) == {}


def test_excess_groups_are_evicted_when_others_end() -> None:
    d = Driver(attrs.evolve(Settings(), finished_keep_tasks=10))
    d.open_session()
    for n in range(1, 9):
        ids = [id_of(100 * n + m) for m in range(8)]
        d.execute(c.SubmitGroups([encode(Spec(id, "echo", b"")) for id in ids], [[id_of(n), "g", None, ids, []]]))
        run(d)
        assert len(queries.group_members(d.txn, id_of(n), 0, 100, None)[0]) == 8, "what has ended last is there"
        wait(d, 0.1)
        assert len(remaining_states(d)) <= 24


def test_long_workflow_is_searched_once(d: Driver) -> None:
    """The search must not be repeated for each task in the workflow."""
    size = 500
    chain(d, *range(1, size + 1))
    run(d)
    for days, is_left in ((0.5, True), (1, False)):
        d.now_ms += int(days * DAY_MS)
        txn = d.machine._ctx.txn = CountingTxn(d.txn)
        d.machine._ctx.counts.flush(d.txn)
        while d.advance(Timer.RETENTION):
            pass
        d.machine._ctx.txn = d.txn
        assert bool(remaining_states(d)) is is_left
        assert txn.reads < 100 * size
