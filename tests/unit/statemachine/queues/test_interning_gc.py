"""Garbage collection of unused queue and type names. The simulation script names_forget.txt covers the rules."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.queues.interning import NameTable
from tq.store import keys


def sweep(d: Driver, limit: int = 500) -> None:
    while not d.execute(c.NamesForget(limit)):
        pass


def use_new_names(d: Driver, *ns: int) -> Any:
    """Create short-lived tasks that each have a unique queue and type."""
    ids = [id_of(n) for n in ns]
    response = d.execute(
        c.Submit([encode(Spec(id, f"type-{n}", b"", f"queue-{n}")) for n, id in zip(ns, ids, strict=True)])
    )
    d.execute(c.Cancel(ids, 0))
    d.execute(c.Purge(d.new_operation_id(), ids))
    return response


def test_collected_names_can_be_used_again() -> None:
    d = Driver()
    use_new_names(d, 1, 2)
    sweep(d)
    assert d.submit(3, type="type-1", queue="queue-1") == [0]
    assert d.machine.name_counts == {"queues": 2, "types": 2}


def test_collecting_names_frees_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "NAMES_MAX", 5)
    d = Driver()
    assert use_new_names(d, *range(5)) == [0] * 5
    for submit in (lambda: use_new_names(d, 5), lambda: use_new_names(d, 6, 7)):  # alone, and as a batch
        assert all(item[0] == SubmitOutcome.INVALID for item in submit())
    assert d.machine.name_counts == {"queues": 5, "types": 5}
    for n in range(5, 50, 4):
        sweep(d)
        assert d.machine.name_counts == {"queues": 1, "types": 1}
        assert use_new_names(d, *range(n, n + 4)) == [0] * 4
        d.restart()


def test_recreated_type_is_claimable_by_existing_sessions() -> None:
    d = Driver()
    d.open_session(types=("type-1", "echo"), queues=("queue-1", "default"))
    use_new_names(d, 1, 2)
    assert d.claim() == []
    sweep(d)
    d.submit(3, type="type-1", queue="queue-1")
    assert [id for id, _ in d.claim()] == [id_of(3)]


def test_events_keep_name_of_collected_queue() -> None:
    d = Driver()
    use_new_names(d, 1, 2)
    queue, type_ = d.machine.queue_number("queue-1"), d.machine.lane_number("type-1")
    assert queue is not None
    assert type_ is not None
    sweep(d)
    assert d.machine.queue_number("queue-1") is None
    assert (d.machine.queue_name(queue), d.machine.type_name(type_)) == ("queue-1", "type-1")
    assert d.machine.queue_name(99) == ""


@pytest.mark.parametrize("at", range(1, 12))
def test_restart_during_sweep_changes_nothing(at: int) -> None:
    digests = []
    for is_restarted in (False, True):
        d = Driver()
        d.open_session(types=("type-1", "type-8", "echo"), queues=("queue-1", "queue-8"))
        d.submit(20, queue="queue-8", type="type-8")
        use_new_names(d, *range(10))
        for step in range(1, 30):
            if step == at and is_restarted:
                d.restart()
            assert d.machine.is_sweeping == (step > 1)
            if d.execute(c.NamesForget(2)):
                break
            if step == 3:
                d.submit(21, queue="queue-3", type="type-3")
        assert not d.machine.is_sweeping
        assert d.machine.queue_number("queue-3") == 4
        assert d.machine.queue_number("queue-4") is None
        digests.append(d.digest())
    assert digests[0] == digests[1]


def test_name_numbers_span_32_bits() -> None:
    d = Driver()
    names = NameTable(d.txn, keys.KIND_QUEUE)
    names._highest_number = (1 << 32) - 2
    assert names.has_capacity(1)
    assert names.intern(d.txn, "last") == (1 << 32) - 1
    assert not names.has_capacity(1)
    assert d.execute(c.SessionOpen(SESSION, "w", ["t"], ["last"])) is None
