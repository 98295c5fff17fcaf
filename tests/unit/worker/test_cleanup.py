"""The worker core's treatment of handlers that outlast a drain."""

from typing import Any

import attrs
import pytest

from tests.unit.worker.rig import CoreRig, create_grant, only_message
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.attempt.requests import AppendSteps, Checkpoint
from tq.errors import StaleFence
from tq.model.enums import COMPLETE, SNOOZE
from tq.protocol import messages as m
from tq.protocol.outcomes import AttemptOutcome, build_failure
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.core import CLEANUP_MS, WorkerState


def outlast_drain(type_: str = "p") -> tuple[CoreRig, RunningAttempt]:
    rig = CoreRig(drain_ms=100)
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, type_))
    assert not attempt.context.draining
    rig.core.drain()
    rig.advance(99)
    assert (attempt.context.draining, rig.stopped) == (True, [])
    (hold,) = rig.advance(1)
    rig.core.on_message(m.HoldUndosReply(hold.rid))
    assert rig.stopped == [attempt]
    return rig, attempt


@pytest.mark.parametrize("type_", ["p", "c"])
def test_handler_that_does_not_stop_is_killed_and_its_task_is_returned(type_: str) -> None:
    rig, attempt = outlast_drain(type_)
    rig.core.is_ending_subprocesses = True
    assert (rig.advance(CLEANUP_MS - 1), rig.killed) == ([], [])
    request = only_message(rig.advance(1), m.DeregisterWorker)
    assert rig.killed == [attempt]
    rig.core.on_message(m.DeregisterReply(request.rid, 9))
    assert rig.core.state is WorkerState.STOPPED


@pytest.mark.parametrize(
    "outcome", [STOPPED_OUTCOME, AttemptOutcome(COMPLETE, ["", b"partial"]), build_failure("OSError", "in finally", "")]
)
def test_task_is_returned_without_its_outcome_once_its_subprocesses_have_ended(outcome: AttemptOutcome) -> None:
    rig, attempt = outlast_drain()
    rig.core.is_ending_subprocesses = True
    rig.core.on_finished(attempt, outcome)
    assert rig.step() == []
    assert rig.core.attempts.list_for_heartbeat() == [[attempt.id, attempt.fence]]
    rig.core.is_ending_subprocesses = False
    assert list(map(type, rig.step())) == [m.DeregisterWorker]


def test_checkpoint_is_sent_but_step_record_is_rejected() -> None:
    rig, attempt = outlast_drain()
    results: list[Any] = []
    rig.core.side_channel.send(attempt.context, AppendSteps(0, [(b"partial", None, True)]), results.append)
    rig.core.side_channel.send(attempt.context, Checkpoint(1, b"epoch 7"), results.append)
    assert list(map(type, rig.step())) == [m.Checkpoint]
    assert list(map(type, results)) == [StaleFence]


def test_app_that_stores_outcomes_itself_can_skip_the_cleanup() -> None:
    rig = CoreRig(drain_ms=0)
    rig.core.settings = attrs.evolve(rig.core.settings, allows_cleanup=False)
    attempts = rig.reply_with_grants(rig.open(), create_grant(1, "p"))
    rig.core.drain()
    only_message(rig.step(), m.DeregisterWorker)
    assert rig.killed == attempts


@pytest.mark.parametrize("has_stopped", [True, False])
def test_task_is_delayed_if_subprocesses_remain(has_stopped: bool) -> None:
    rig, attempt = outlast_drain()
    rig.core.leaves_subprocesses = True
    if has_stopped:
        rig.core.on_finished(attempt, STOPPED_OUTCOME)
    (report,) = rig.advance(CLEANUP_MS)
    assert list(map(list, report.items)) == [[attempt.id, attempt.fence, SNOOZE, 5_000]]
