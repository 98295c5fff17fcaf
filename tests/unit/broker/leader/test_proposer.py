"""Tests for group commit."""

import pytest

from tests.simulation.cluster.next_format import NEXT, add_next_format
from tests.unit.broker.leader.proposer_rig import Rig
from tq import limits
from tq.broker.leader import pipeline
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, TqError, Unsupported
from tq.model import cbor
from tq.statemachine.commands import Op, QueueSet, SessionClose, SessionOpen
from tq.statemachine.log_formats import FORMAT, OLDEST_LIVE


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_queued_commands_form_one_entry(rig):
    for number in range(5):
        rig.give(number)
    rig.proposer.before_turn()
    assert len(rig.log.entries) == 1
    commands = rig.log.commands(0)
    assert [command[0] for command in commands] == [Op.SESSION_CLOSE] * 5
    assert [command[1][0] for command in commands] == [0, 1, 2, 3, 4]


def test_nothing_is_proposed_without_commands(rig):
    rig.proposer.before_turn()
    assert rig.log.entries == []


@pytest.mark.parametrize(
    ("latencies_ms", "entries"),
    [
        ([1], 1),  # a fast network and fast disks
        ([200], pipeline.ENTRIES_MAX),
        ([10, 25], 1),  # most of the time is spent in queues
        ([10.5, 14], 10),
        ([1, 2_000, 2_000], pipeline.ENTRIES_MAX),  # the old fastest entry is forgotten
    ],
)
def test_entries_overlap_only_while_they_wait_for_the_network_or_disk(rig, latencies_ms, entries):
    for latency_ms in latencies_ms:
        rig.observe_latency(latency_ms, entries=30)
    assert rig.fill_pipeline() == entries


@pytest.mark.parametrize(("command", "entries"), [({"operations": 300}, 3), ({"operations": 5_000}, 1)])
def test_entries_in_flight_share_the_task_limit(rig, command, entries):
    rig.observe_latency(200)
    assert rig.fill_pipeline(**command) == entries


def test_single_voter_does_not_overlap_entries(rig):
    rig.log.membership.is_only_voter = True
    rig.observe_latency(200)
    assert rig.fill_pipeline() == 1


def test_overlapping_entries_get_their_own_outcomes(rig):
    rig.observe_latency(200)
    for number in range(4):
        rig.give(number)
        rig.proposer.before_turn()
    rig.proposer.on_applied(3, 12, ["zero"])
    rig.proposer.on_applied(4, 14, [])
    assert rig.answers[0] == (0, "zero", 12)
    assert [(number, type(answer)) for number, answer, _ in rig.answers[1:]] == [
        (1, BrokerUnavailable),
        (2, BrokerUnavailable),
    ]
    rig.proposer.on_leadership_lost("n2")
    assert [number for number, _, _ in rig.answers] == [0, 1, 2, 3]
    assert rig.proposer.is_idle


def test_one_entry_is_in_flight_until_the_latency_is_known(rig):
    rig.give(0)
    rig.proposer.before_turn()
    rig.give(1)
    rig.give(2)
    rig.proposer.before_turn()
    assert len(rig.log.entries) == 1
    rig.proposer.on_applied(3, 11, ["zero"])
    assert rig.answers == [(0, "zero", 11)]
    rig.proposer.before_turn()
    assert len(rig.log.commands(1)) == 2


def test_no_callback_runs_before_the_entry_is_applied(rig):
    rig.give(0)
    rig.proposer.before_turn()
    rig.proposer.on_applied(3, 10, [])  # An earlier entry.
    assert rig.answers == []
    assert not rig.proposer.is_idle


def test_results_go_to_their_callbacks_in_order(rig):
    for number in range(3):
        rig.give(number)
    rig.proposer.before_turn()
    rig.proposer.on_applied(3, 11, ["a", "b", "c"])
    assert rig.answers == [(0, "a", 11), (1, "b", 11), (2, "c", 11)]
    assert rig.proposer.is_idle


def test_turn_is_requested_whenever_commands_are_waiting(rig):
    rig.give(0)
    assert rig.wakes >= 1
    rig.proposer.before_turn()
    rig.give(1)
    before = rig.wakes
    rig.proposer.on_applied(3, 11, ["a"])
    assert rig.wakes > before or rig.proposer.has_work


def test_entry_is_closed_at_its_task_limit(rig):
    for number in range(5):
        rig.give(number, operations=400)
    sizes = []
    for index in range(11, 14):
        rig.proposer.before_turn()
        sizes.append(len(rig.log.commands(index - 11)))
        rig.proposer.on_applied(3, index, ["ok"] * sizes[-1])
    assert sizes == [2, 2, 1]
    assert limits.ENTRY_OPERATIONS_MAX == 1_000


def test_entry_is_closed_at_its_byte_limit(rig):
    half = limits.ENTRY_TARGET_BYTES // 2
    for number in range(3):
        rig.give(number, size=half)
    rig.proposer.before_turn()
    assert len(rig.log.commands(0)) == 2


def test_command_above_the_limits_gets_its_own_entry(rig):
    rig.give(0)
    rig.give(1, operations=5_000, size=limits.ENTRY_TARGET_BYTES * 3)
    rig.give(2)
    sizes = []
    for index in range(11, 14):
        rig.proposer.before_turn()
        sizes.append(len(rig.log.commands(index - 11)))
        rig.proposer.on_applied(3, index, ["ok"] * sizes[-1])
    assert sizes == [1, 1, 1]
    assert [number for number, _, _ in rig.answers] == [0, 1, 2]


def test_entry_overwritten_by_another_leader_fails(rig):
    rig.give(0)
    rig.give(1)
    rig.proposer.before_turn()
    rig.proposer.on_applied(4, 11, ["theirs", "and more", "and more"])
    assert [number for number, _, _ in rig.answers] == [0, 1]
    assert all(isinstance(answer, BrokerUnavailable) for _, answer, _ in rig.answers)
    assert "unknown" in str(rig.answers[0][1])


def test_entry_skipped_by_a_later_index_fails(rig):
    """A snapshot may skip the entry, so its outcome is unknown."""
    rig.give(0)
    rig.proposer.before_turn()
    rig.proposer.on_applied(5, 40, [])
    assert isinstance(rig.answers[0][1], BrokerUnavailable)


def test_lost_leadership_fails_every_command_once(rig):
    rig.give(0)
    rig.proposer.before_turn()
    rig.give(1)
    rig.proposer.on_leadership_lost("127.0.0.1:7389")
    (first, second) = rig.answers
    assert isinstance(first[1], BrokerUnavailable)  # Already in the log, so its outcome is unknown.
    assert isinstance(second[1], NotLeader)  # Never proposed, so it had no effect.
    assert second[1].leader == "127.0.0.1:7389"
    rig.proposer.on_leadership_lost(None)
    rig.proposer.on_applied(3, 11, ["late"])
    assert len(rig.answers) == 2
    assert rig.proposer.is_idle
    assert rig.proposer.statistics().queued_bytes == 0


def test_follower_rejects_proposals(rig):
    rig.log.is_leader = False
    with pytest.raises(NotLeader):
        rig.give(0)
    assert rig.proposer.is_idle


def test_follower_does_not_propose_queued_commands(rig):
    rig.give(0)
    rig.log.is_leader = False
    rig.proposer.before_turn()
    assert rig.log.entries == []
    rig.proposer.on_leadership_lost(None)
    assert isinstance(rig.answers[0][1], NotLeader)


def test_queue_is_limited_in_commands(rig):
    for number in range(limits.PROPOSER_QUEUE_COMMANDS_MAX):
        rig.give(number)
    with pytest.raises(Backpressure) as refused:
        rig.give(0)
    assert refused.value.retry_after == limits.OVERLOAD_RETRY_AFTER_MS / 1000
    assert rig.proposer.statistics().queued_commands == limits.PROPOSER_QUEUE_COMMANDS_MAX
    assert rig.proposer.statistics().refused == 1
    rig.proposer.before_turn()
    rig.give(0)


def test_queue_is_limited_in_bytes(rig):
    maximum = limits.PROPOSER_QUEUE_BYTES_MAX
    rig.give(0, size=maximum // 2)
    rig.give(1, size=maximum // 2)
    with pytest.raises(Backpressure):
        rig.give(2, size=2)
    assert rig.proposer.statistics().queued_bytes == maximum
    rig.proposer.before_turn()
    assert rig.proposer.statistics().queued_bytes == maximum // 2


def test_callback_can_propose_another_command(rig):
    rig.proposer.propose(SessionClose(b"a" * 16), 1, 10, lambda answer, index: rig.give(7))
    rig.proposer.before_turn()
    rig.proposer.on_applied(3, 11, ["ok"])
    rig.proposer.before_turn()
    assert rig.log.commands(1)[0][1] == b"\x07" * 16


def test_entry_never_exceeds_the_log_limit(rig):
    """If callers underestimate sizes, the entry is split, and every command still gets a result."""
    big = "x" * (limits.ENTRY_BYTES_MAX // 3 + 1)
    answers: list[object] = []
    for _ in range(4):
        rig.proposer.propose(SessionOpen(b"s" * 16, big, [], []), 1, 10, lambda answer, index: answers.append(answer))
    for index in range(11, 16):
        rig.proposer.before_turn()
        if rig.proposer.is_idle:
            break
        assert len(rig.log.entries[-1]) <= limits.ENTRY_BYTES_MAX
        rig.proposer.on_applied(3, index, ["ok"] * len(rig.log.commands(index - 11)))
    assert answers == ["ok"] * 4


def test_command_too_large_for_any_entry_is_rejected(rig):
    answers: list[object] = []
    huge = "x" * (limits.ENTRY_BYTES_MAX + 1)
    rig.proposer.propose(SessionOpen(b"s" * 16, huge, [], []), 1, 10, lambda answer, index: answers.append(answer))
    rig.give(1)
    wakes = rig.wakes
    rig.proposer.before_turn()
    assert rig.wakes > wakes, "later commands do not wait for another event"
    rig.proposer.before_turn()
    assert isinstance(answers[0], TqError)
    assert answers[0].code == "TOO_LARGE"
    rig.proposer.on_applied(3, 11, ["ok"])
    assert rig.answers == [(1, "ok", 11)]


def test_commands_wait_during_a_leadership_transfer(rig):
    rig.log.transfer_target = "n2"
    rig.give(1)
    rig.proposer.before_turn()
    assert (rig.log.entries, rig.answers) == ([], [])
    rig.log.transfer_target = None  # The transfer has failed.
    rig.proposer.before_turn()
    assert len(rig.log.entries) == 1
    rig.log.transfer_target = "n3"
    rig.give(2)
    rig.proposer.before_turn()
    rig.proposer.on_leadership_lost("there")
    assert [(number, type(answer)) for number, answer, _ in rig.answers] == [(1, BrokerUnavailable), (2, NotLeader)]


# ---- log formats -----------------------------------------------------------------------------------------


@pytest.fixture
def next_format(monkeypatch):
    add_next_format(monkeypatch)


def give_newer(rig: Rig, number: int) -> None:
    """Propose a command of the next format."""
    rig.proposer.propose(
        QueueSet(bytes(16), "mail", [], "ana"), 1, 10, lambda answer, index: rig.answers.append((number, answer, index))
    )


def test_unsupported_command_is_rejected_individually(rig, next_format):
    rig.give(0)
    give_newer(rig, 1)
    rig.give(2)
    assert rig.proposer.before_turn()
    [(number, rejection, index)] = rig.answers
    assert (number, index) == (1, 0)
    assert isinstance(rejection, Unsupported)
    assert [command[0] for command in rig.log.commands(0)] == [Op.SESSION_CLOSE] * 2
    rig.proposer.on_applied(3, 11, ["a", "c"])
    assert rig.answers[1:] == [(0, "a", 11), (2, "c", 11)]


def test_nothing_is_proposed_if_all_commands_are_rejected(rig, next_format):
    give_newer(rig, 0)
    assert rig.proposer.before_turn()
    assert rig.log.entries == []
    assert rig.proposer.is_idle
    assert not rig.proposer.before_turn()


@pytest.mark.parametrize(
    ("in_use", "has_newer", "written"), [(FORMAT, False, FORMAT), (FORMAT, True, NEXT), (NEXT, False, NEXT)]
)
def test_entry_has_the_format_of_the_state_unless_it_needs_a_newer_one(rig, next_format, in_use, has_newer, written):
    rig.gate.entry_format, rig.gate.supported = in_use, NEXT
    rig.give(0)
    if has_newer:
        give_newer(rig, 1)
    assert not rig.proposer.before_turn()
    assert cbor.loads_entry(rig.log.entries[0])[0] == written


def test_commands_wait_for_the_guard_against_old_nodes(rig):
    rig.gate.is_open, rig.gate.entry_format = False, OLDEST_LIVE
    rig.give(0)
    rig.proposer.before_turn()
    assert (rig.log.entries, rig.answers) == ([], [])
    rig.gate.is_open = True
    rig.proposer.before_turn()
    assert len(cbor.loads_entry(rig.log.entries[0])[2]) == 1
