"""The log lines that a worker sends for an attempt whose end the broker records."""

from typing import Any

import pytest

from tests.unit.broker.rig import BrokerRig, Peer, complete, task, task_id
from tq.errors import TqError
from tq.model.task_spec import Retry
from tq.protocol import messages as m
from tq.statemachine import key_values
from tq.statemachine.views.last_log_lines import entry_key

ID = task_id(1)


def running(**options: Any) -> tuple[BrokerRig, Peer, bytes, list[Any]]:
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1, retry=Retry(attempts_max=1), **options))
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    return rig, peer, session, grant


def traces(peer: Peer) -> list[str | None]:
    """Return the traceback of the task's error, followed by that of each attempt."""
    shown = peer.get(ID)
    return [error and error[2] for error in (shown["error"], *(row["error"] for row in shown["history"]))]


def test_timeout_shows_the_latest_lines_and_survives_a_restart() -> None:
    rig, peer, session, grant = running(timeout_ms=1_000)
    peer.call(m.Progress, session, [], [[ID, grant[3], "early"]])
    rig.advance_ms(1_100)
    assert traces(peer) == ["early", "early"]
    peer.call(m.Progress, session, [], [[ID, grant[3], "late"], [ID, grant[3] + 1, "of no attempt"]])
    rig.lose_power()
    rig.start()
    peer = rig.connect()
    assert traces(peer) == ["late", "late"]
    assert peer.get(ID)["error"][0] == "TimedOut"


def test_crash_shows_the_lines_in_its_attempt() -> None:
    rig, peer, session, grant = running()
    peer.call(m.Progress, session, [], [[ID, grant[3], "about to crash"]])
    rig.advance_ms(grant[4] + 5_000)
    (attempt,) = rig.connect().get(ID)["history"]
    assert (attempt["outcome"], attempt["error"][2]) == ("crashed", "about to crash")


def test_completed_attempt_shows_no_lines() -> None:
    _rig, peer, session, grant = running(timeout_ms=1_000)
    peer.call(m.Progress, session, [], [[ID, grant[3], "early"]])
    peer.report(session, complete(grant))
    assert traces(peer) == [None, None]


def test_clients_cannot_read_the_lines_as_key_values() -> None:
    _rig, peer, _session, grant = running()
    with pytest.raises(TqError):
        peer.call(m.GetKeyValues, [entry_key(ID, grant[3])])


def test_purge_removes_the_lines_of_every_attempt() -> None:
    rig, peer, session, grant = running(timeout_ms=1_000)
    for seq in (2, 3):
        peer.call(m.Progress, session, [], [[ID, grant[3], "private"]])
        rig.advance_ms(1_100)
        if seq == 2:
            peer.call(m.RetryTasks, b"r" * 16, [ID])
            (grant,) = peer.claim(session, seq)
    assert traces(peer) == ["private"] * 3
    peer.call(m.PurgeTasks, b"p" * 16, [ID])
    rig.settle()
    assert key_values.next_expiry_ms(rig.broker.replica.txn) is None
