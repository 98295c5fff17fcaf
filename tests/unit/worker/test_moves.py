"""Tests for a worker's move from a follower to the leader."""

from tests.unit.worker.rig import CoreRig, create_grant
from tq.protocol import messages as m
from tq.protocol.outcomes import build_completion
from tq.protocol.peer import UNUSED_CLAIM_SEQ
from tq.worker.session.claims import CLAIM_RECALL_MS


def test_waiting_claim_is_recalled_and_answered_before_the_move() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.core.move()
    assert rig.advance(CLAIM_RECALL_MS - 1) == []
    (recall,) = rig.advance(1_000)
    assert (recall.request, recall.claim) == (claim.rid, [claim.session, UNUSED_CLAIM_SEQ])
    assert not rig.core.should_reconnect
    rig.reply_with_grants(claim)
    assert rig.last_output == []
    assert rig.core.should_reconnect
    rig.core.on_disconnected()
    rig.connect()
    following = rig.expect_message(m.ClaimTask)
    assert (following.session, following.seq) == (claim.session, claim.seq + 1)


def test_tasks_that_overtake_the_recall_are_kept() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.core.move()
    rig.advance(CLAIM_RECALL_MS)
    assert len(rig.reply_with_grants(claim, create_grant(1))) == 1
    assert rig.core.should_reconnect
    assert (rig.last_output, rig.stopped) == ([], [])


def test_full_worker_moves_after_its_outcome_is_acknowledged() -> None:
    rig = CoreRig(concurrency=1)
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.move()
    assert rig.advance(2 * CLAIM_RECALL_MS) == []
    assert not rig.core.should_reconnect
    rig.core.on_finished(attempt, build_completion("", b""))
    report = rig.expect_message(m.TaskResult)
    assert not rig.core.should_reconnect
    assert rig.acknowledge(report) == []
    assert rig.core.should_reconnect


def test_lost_connection_cancels_the_move() -> None:
    rig = CoreRig()
    rig.open()
    rig.core.move()
    rig.core.on_disconnected()
    rig.connect()
    rig.reply_with_grants(rig.expect_message(m.ClaimTask), create_grant(1))
    assert [type(message) for message in rig.last_output] == [m.ClaimTask]
