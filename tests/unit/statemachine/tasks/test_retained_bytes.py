"""Tests for the limit on the size of finished tasks."""

import pytest

from tests.simulation.statemachine import indexes
from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import ON_SUCCESS, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.tables import Table

PAYLOAD = bytes(10_000)
TWO_TASKS = 25_000


@pytest.fixture
def d() -> Driver:
    d = Driver()
    d.open_session(types=("echo", *Feature), queues=("default", "audit"))
    return d


def finish(d: Driver, *numbers: int, **fields: object) -> None:
    for n in numbers:
        d.now_ms += 1
        d.submit(n, **{"payload": PAYLOAD, **fields})
        d.complete(*d.claim()[0])


def enforce(d: Driver, limit: int = 500) -> list[int]:
    """Do all retention work that is due, and return the tasks that remain."""
    for _ in range(100):
        kinds = [Timer.RECOUNT, Timer.RETENTION]
        due = [k for k in kinds if (queries.next_due_ms(d.txn, k, d.machine.settings) or 1 << 62) <= d.now_ms]
        if not due:
            ids = {id for id, _ in indexes.read_table(d.txn, Table.TASKS)}
            indexes.check(d.txn, ids, set(indexes.read_tombstones(d.txn)))
            return sorted(map(int.from_bytes, ids))
        d.advance(due[0], limit)
        d.restart()
    raise AssertionError("retention is always due")


def counted_bytes(d: Driver) -> int:
    return keys.unpack_u64(d.txn.get(Table.COUNTS, keys.COUNT_FINISHED_BYTES))


@pytest.mark.parametrize("is_set_first", [True, False])
def test_size_is_that_of_spec_result_attempts_and_steps(d: Driver, is_set_first: bool) -> None:
    d.execute(c.FinishedBytesSet(is_set_first * limits.MIB))
    d.submit(1, 2, 3, payload=PAYLOAD)
    plain, released, durable = d.claim(3)
    d.complete(*plain, bytes(3_000))
    d.report(*released, Outcome.RELEASE)
    d.complete(*d.claim()[0])
    d.execute(c.StepsAppend([[*durable, 0, bytes(7_000), None, False]]))
    d.complete(*durable)
    d.execute(c.FinishedBytesSet(limits.MIB))
    assert enforce(d, 2) == [1, 2, 3]
    assert 40_000 < counted_bytes(d) == sum(indexes.read_sizes(d.txn).values())


def test_existing_tasks_are_purged_before_newer_ones(d: Driver) -> None:
    finish(d, 1, 2, 3, 4, 5)
    d.execute(c.FinishedBytesSet(TWO_TASKS))
    finish(d, 6, 7, 8)
    assert enforce(d, 1) == [7, 8]


def test_tasks_that_finished_while_there_was_no_limit_are_counted_later(d: Driver) -> None:
    for size, n in ((TWO_TASKS, 1), (0, 2), (0, 3)):
        d.execute(c.FinishedBytesSet(size))
        finish(d, n)
    assert enforce(d) == [1, 2, 3]
    d.execute(c.FinishedBytesSet(TWO_TASKS))
    assert enforce(d) == [2, 3]


@pytest.mark.parametrize("is_set_first", [True, False])
def test_dead_tasks_queue_retention_and_early_promises_are_exempt(d: Driver, is_set_first: bool) -> None:
    d.execute(c.FinishedBytesSet(int(is_set_first)))
    d.execute(c.QueueSet(d.new_operation_id(), "audit", "ana", [["finished_keep_ms", limits.DAY_MS]]))
    d.make_dead(1)
    finish(d, 2, queue="audit")
    d.execute(c.Settle(encode(Spec(id_of(3), "ask", b"", promise=True)), [0, ["text/plain", b"yes"]], "ana"))
    finish(d, 4)
    d.execute(c.FinishedBytesSet(1))
    assert enforce(d) == [1, 2, 3]


def test_expired_result_and_retried_task_stop_counting(d: Driver) -> None:
    d.execute(c.FinishedBytesSet(limits.MIB))
    d.submit(1, 2, result_ttl_ms=5)
    d.complete(*d.claim()[0], PAYLOAD)
    d.execute(c.Cancel([id_of(2)], 0))
    d.execute(c.Retry(d.new_operation_id(), [id_of(2)]))
    d.now_ms += 5
    assert d.advance(Timer.RESULT_TTL) == 1
    assert counted_bytes(d) == indexes.read_sizes(d.txn)[id_of(1)] < 1_000


@pytest.mark.parametrize("reference", ["input", "child"])
def test_needed_task_stays_without_displacing_others_and_goes_when_its_workflow_ends(d: Driver, reference: str) -> None:
    d.execute(c.FinishedBytesSet(TWO_TASKS))
    if reference == "input":
        d.submit(1, payload=PAYLOAD * 9)
        d.submit(9, depends_on=((id_of(1), ON_SUCCESS),), inputs=((id_of(1), "x"),))
        d.complete(*d.claim()[0])
        [owner] = d.claim()
    else:
        d.submit(9)
        [owner] = d.claim()
        finish(d, 1, payload=PAYLOAD * 9, kept_for=id_of(9))
    finish(d, 2, 3, 4)
    assert enforce(d) == [1, 3, 4, 9]
    d.now_ms += 5_000
    assert enforce(d) == [1, 3, 4, 9]
    d.complete(*owner)
    d.now_ms += 5_010
    assert enforce(d) == [3, 4, 9]


def test_group_is_purged_as_a_whole_once_it_has_finished(d: Driver) -> None:
    d.execute(c.FinishedBytesSet(TWO_TASKS))
    ids = [id_of(n) for n in (1, 2, 3, 4)]
    d.execute(c.SubmitGroups([encode(Spec(id, "echo", PAYLOAD)) for id in ids], [[id_of(99), "g", None, ids, []]]))
    *first, last = d.claim(4)
    for grant in first:
        d.complete(*grant)
    assert enforce(d) == [1, 2, 3, 4]
    d.complete(*last)
    assert enforce(d) == []
    assert queries.state_of(d.txn, id_of(99)) is None
