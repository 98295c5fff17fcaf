"""Tests for limiting log entries by their cost."""

import pytest

from tests.unit.broker.leader.proposer_rig import Rig
from tq import limits
from tq.broker.leader.entry_cost import APPLY_TARGET_S, OPERATIONS_MIN
from tq.errors import BrokerUnavailable, NotLeader
from tq.model.task_options import LimitUse
from tq.model.task_spec import Spec, encode
from tq.statemachine.commands import Submit

KEYS = {"order_key": "a", "concurrency_key": ("a", 0)}


def submit(rig: Rig, *, atomic: bool = False, **options) -> list[bytes]:
    specs = [encode(Spec(number.to_bytes(16), "work", b"", **options)) for number in range(1, 1_001)]
    rig.proposer.propose(
        Submit(specs, atomic), len(specs), sum(map(len, specs)), lambda *answer: rig.answers.append(answer)
    )
    return specs


def apply_next(rig: Rig, seconds: float = 0.0) -> list[list]:
    """Form an entry and apply it. The result of a submission is its specs."""
    rig.proposer.before_turn()
    commands = rig.log.commands(-1)
    rig.log.leader_delivery_s += seconds
    rig.proposer.on_applied(3, 10 + len(rig.log.entries), [command[1] for command in commands])
    return commands


@pytest.mark.parametrize(
    ("options", "entries"),
    [
        ({}, 1),
        ({"content_type": "text/plain", "tags": ("a",), "timeout_ms": 5_000}, 1),
        ({"idempotency_key": "a"}, 2),
        (KEYS, 4),
        ({"limits": (LimitUse("a", None, 1), LimitUse("b", "c", 1))}, 5),
        ({**KEYS, "atomic": True}, 1),
        ({**KEYS, "depends_on": ((bytes([7]) * 16, 0),)}, 1),
    ],
)
def test_costly_submission_takes_several_entries_and_has_one_result(options, entries):
    rig = Rig()
    specs = submit(rig, **options)
    while not rig.proposer.is_idle:
        assert rig.answers == []
        apply_next(rig)
    assert rig.answers == [(specs, 10 + entries)]
    assert rig.proposer.statistics().queued_bytes == 0


def test_no_command_comes_between_the_parts():
    rig = Rig()
    submit(rig, **KEYS)
    apply_next(rig)
    rig.give(1)
    operations = [command[0] for _ in range(3) for command in apply_next(rig)]
    assert operations[:3] == [Submit.OP] * 3


@pytest.mark.parametrize(("applied", "error"), [(0, NotLeader), (1, BrokerUnavailable), (3, BrokerUnavailable)])
def test_partly_applied_submission_has_an_unknown_outcome(applied, error):
    rig = Rig()
    submit(rig, **KEYS)
    for _ in range(applied):
        apply_next(rig)
    rig.proposer.on_leadership_lost(None)
    assert [type(result) for result, _index in rig.answers] == [error]


def measure_entries(rig: Rig, seconds_per_operation: float, count: int) -> list[int]:
    """Return the operations of consecutive entries, while commands of ten operations are waiting."""
    sizes = []
    for _ in range(count):
        while rig.proposer.statistics().queued_commands < 100:
            rig.give(0, operations=10)
        rig.proposer.before_turn()
        commands = len(rig.log.commands(-1))
        rig.log.leader_delivery_s += 10 * commands * seconds_per_operation
        rig.proposer.on_applied(3, 10 + len(rig.log.entries), [None] * commands)
        sizes.append(10 * commands)
    return sizes


def test_stall_during_a_small_entry_does_not_shrink_the_next():
    rig = Rig()
    rig.give(0)
    apply_next(rig, seconds=1.0)
    assert measure_entries(rig, 0.0, 1) == [limits.ENTRY_OPERATIONS_MAX]


def test_entries_follow_the_measured_cost():
    rig, full = Rig(), limits.ENTRY_OPERATIONS_MAX
    assert measure_entries(rig, APPLY_TARGET_S / full / 2, 3) == [full] * 3
    assert measure_entries(rig, APPLY_TARGET_S / 255, 4) == [full, 250, 250, 250]
    assert measure_entries(rig, APPLY_TARGET_S, 3) == [250, OPERATIONS_MIN, OPERATIONS_MIN]
    assert measure_entries(rig, APPLY_TARGET_S / full / 2, 13)[-1] == full
