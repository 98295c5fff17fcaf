"""Tests that commands with new names wait at the name limit until unused names are reclaimed."""

import pytest

from tests.unit.broker.rig import BrokerRig, Peer, task, task_id
from tq import limits
from tq.broker.leader import name_admission
from tq.errors import Backpressure, InvalidRequest, from_wire
from tq.model.enums import SubmitOutcome
from tq.protocol import messages as m

NAME_LIMIT = 10


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> BrokerRig:
    """Return a broker with ``MOST`` queues, each of which has a task."""
    monkeypatch.setattr(limits, "NAMES_MAX", NAME_LIMIT)
    rig = BrokerRig()
    rig.connect().submit(*[task(n, queue=f"queue-{n}") for n in range(NAME_LIMIT)])
    rig.advance_ms(60_000)  # A sweep has found all names in use, and the service is pausing.
    return rig


def end(peer: Peer, *numbers: int) -> None:
    ids = [task_id(n) for n in numbers]
    peer.call(m.CancelTask, ids, 0)
    peer.call(m.PurgeTasks, b"operation%07d" % numbers[0], ids)


def test_unused_names_are_reclaimed_first(rig):
    peer = rig.connect()
    end(peer, *range(4))
    rids = [peer.ask(m.SubmitTask, [task(100 + n, queue=f"new-{n}")]) for n in range(4)]
    rig.advance_ms(500)
    assert [peer.reply(rid).items for rid in rids] == [[0]] * 4
    assert peer.call(m.SubmitTask, [task(200, queue="new-1")]).items == [0], "the name already exists"


def test_settings_of_a_new_queue_also_wait(rig):
    peer = rig.connect()
    end(peer, 0)
    rid = peer.ask(m.SetQueue, bytes(16), "new", {"concurrency": 5}, "ann")
    rig.advance_ms(500)
    assert peer.reply(rid).settings["concurrency"] == 5


def test_command_is_rejected_only_after_a_fruitless_sweep(rig):
    peer = rig.connect()
    rid = peer.ask(m.SubmitTask, [task(100, queue="new"), task(101, queue="queue-1")])
    rig.settle()
    assert rid not in peer.answers
    rig.advance_ms(500)
    refused, other = peer.reply(rid).items
    assert (refused[0], other) == (SubmitOutcome.INVALID, 0)
    error = from_wire(refused[3])
    assert isinstance(error, InvalidRequest)
    assert f"{NAME_LIMIT} queue names" in error.message


def test_other_commands_do_not_wait(rig):
    peer, other = rig.connect(), rig.connect()
    rid = peer.ask(m.SubmitTask, [task(100, queue="new")])
    assert other.submit(task(101, queue="queue-1")).items == [0]
    assert rid not in peer.answers


def test_too_many_waiting_commands_get_backpressure(rig, monkeypatch):
    monkeypatch.setattr(name_admission, "WAITING_MAX", 1)
    peer = rig.connect()
    first = peer.ask(m.SubmitTask, [task(100, queue="new")])
    second = peer.ask(m.SubmitTask, [task(101, queue="newer")])
    assert isinstance(peer.error(second), Backpressure)
    rig.advance_ms(500)
    assert first in peer.answers


def test_waiting_command_fails_on_leader_change(rig):
    peer = rig.connect()
    rid = peer.ask(m.SubmitTask, [task(100, queue="new")])
    rig.settle()
    rig.broker.on_role(False)
    assert peer.has_reply(rid)


def test_waiting_command_times_out_as_retryable(rig, monkeypatch):
    peer = rig.connect()
    monkeypatch.setattr(rig.broker.leadership.name_admission, "on_sweep_finished", lambda **_more: None)
    rid = peer.ask(m.SubmitTask, [task(100, queue="new")])
    rig.advance_ms(name_admission.WAIT_TIMEOUT_MS + 100)
    assert isinstance(peer.error(rid), Backpressure)
