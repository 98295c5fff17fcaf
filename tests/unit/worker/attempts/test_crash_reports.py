"""A worker reports the crash of a child process reliably, but never ahead of that attempt's own writes."""

import pytest

from tests.unit.worker.rig import CoreRig, create_grant
from tq.attempt.outcomes import outcome_of_crash
from tq.attempt.requests import AppendSteps
from tq.errors import BrokerUnavailable, Unsupported
from tq.protocol import messages as m
from tq.worker.attempts.attempt import RunningAttempt

CRASH = outcome_of_crash("WorkerCrashed", "SIGSEGV")


@pytest.fixture
def rig() -> CoreRig:
    return CoreRig(concurrency=1, prefetch_max=0)


@pytest.fixture
def attempt(rig: CoreRig) -> RunningAttempt:
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    return attempt


def take_reports(rig: CoreRig, after_ms: int = 0) -> list[m.Progress]:
    return [each for each in rig.advance(after_ms) if isinstance(each, m.Progress) and each.exits]


@pytest.mark.parametrize(
    ("event", "is_resent"),
    [("reply", False), ("disconnect", True), (BrokerUnavailable("no leader"), True), (Unsupported("0.15.0"), False)],
)
def test_report_is_repeated_until_the_broker_decides(rig: CoreRig, attempt: RunningAttempt, event, is_resent) -> None:
    rig.core.on_finished(attempt, CRASH)
    (report,) = take_reports(rig)
    assert report.exits == [[attempt.id, attempt.fence, "SIGSEGV"]]
    if event == "reply":
        rig.core.on_message(m.ProgressReply(report.rid))
    elif event == "disconnect":
        rig.core.on_disconnected()
        rig.connect()
    else:
        rig.core.on_request_failed(report.rid, event)
    assert len(take_reports(rig, 500)) == is_resent


def test_report_waits_for_the_record_of_a_finished_step(rig: CoreRig, attempt: RunningAttempt) -> None:
    rig.core.side_channel.send(attempt.context, AppendSteps(0, [(b"row", None, True)]), lambda _result: None)
    write = rig.expect_message(m.AppendSteps)
    rig.core.on_finished(attempt, CRASH)
    assert take_reports(rig, 500) == []
    assert rig.core.on_message(m.AppendStepsReply(write.rid, 2, 0, [0])), "the reply must cause a tick"
    assert len(take_reports(rig)) == 1


def test_crash_during_a_graceful_shutdown_is_not_counted(rig: CoreRig, attempt: RunningAttempt) -> None:
    rig.core.drain()
    rig.core.on_finished(attempt, CRASH)
    assert take_reports(rig) == []
