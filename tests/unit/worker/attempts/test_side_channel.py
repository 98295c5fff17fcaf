"""Progress reports and checkpoints, sent through the worker core."""

from typing import Any

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, task_id
from tq import limits
from tq.attempt.requests import AppendSteps, Checkpoint
from tq.errors import Backpressure, InternalError, InvalidRequest, SessionLost, StaleFence, TqError, to_wire
from tq.model.reports import stale_status
from tq.protocol import messages as m
from tq.system import RealClock
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.side_channel import SideChannel
from tq.worker.context import Context
from tq.worker.session.retransmit import IN_FLIGHT_MAX


class CheckpointResults:
    """A checkpoint callback that records each result."""

    def __init__(self) -> None:
        self.errors: list[TqError | None] = []

    def __call__(self, error: TqError | None) -> None:
        self.errors.append(error)


def running(count: int = 1) -> tuple[CoreRig, list[RunningAttempt]]:
    rig = CoreRig(concurrency=count)
    return rig, rig.reply_with_grants(rig.open(), *[create_grant(n) for n in range(1, count + 1)])


def save(rig: CoreRig, attempt: RunningAttempt, number: int, data: bytes | None, results: CheckpointResults) -> None:
    rig.core.side_channel.send(attempt.context, Checkpoint(number, data), results)


def only(messages: list[m.Message]) -> Any:
    (message,) = messages
    return message


# ---- progress ------------------------------------------------------------------------------------------


def test_latest_progress_of_each_task_is_sent_periodically() -> None:
    rig, (first, second) = running(2)
    first.context.progress(1, 10, "begins")
    first.context.progress(2, 10)
    second.context.progress(0.5)
    message = only(rig.step())
    assert message == m.Progress(
        message.rid, message.session, [[task_id(1), 1, 2, 10, None], [task_id(2), 2, 0.5, None, None]]
    )
    rig.core.on_message(m.ProgressReply(message.rid))
    for done in range(3, 9):
        first.context.progress(done)
        assert rig.step() == []
    assert [item.items for item in rig.advance(limits.PROGRESS_MS)] == [[[task_id(1), 1, 8, None, None]]]
    assert not any(isinstance(message, m.Progress) for message in rig.advance(2_000))


def test_burst_of_progress_wakes_the_loop_once() -> None:
    wakes = []
    side_channel = SideChannel(RealClock())
    side_channel.wake = lambda: wakes.append(1)
    contexts = [Context(task_id(n), "t", "q", 1, 0, n, None, {}, None, side_channel) for n in (1, 2)]
    for done in range(50):
        for context in contexts:
            context.progress(done)
    assert len(wakes) == 1
    side_channel.collect()
    assert side_channel.wake_ms(500) == 500
    side_channel.take_messages(lambda: 1, b"s" * 16, 500, [])
    assert side_channel.wake_ms(500) is None
    contexts[0].progress(51)
    assert len(wakes) == 2
    assert side_channel.wake_ms(600) == 500 + limits.PROGRESS_MS


def test_progress_is_resent_after_reconnecting() -> None:
    """The new connection may lead to a leader that has no progress reports."""
    rig, (attempt,) = running()
    attempt.context.progress(7)
    rig.step()
    rig.core.on_disconnected()
    rig.connect()
    assert [message.items for message in rig.step() if isinstance(message, m.Progress)] == [
        [[task_id(1), 1, 7, None, None]]
    ]


def test_progress_of_a_lost_lease_is_dropped() -> None:
    rig, (attempt,) = running()
    attempt.context.progress(7)
    rig.core.on_heartbeat_reply(rig.core.session or b"", m.HeartbeatReply(1, [], [[task_id(1), 1]], False))
    assert list(map(type, rig.step())) == [m.HoldUndos]


def test_rejected_progress_is_not_resent() -> None:
    rig, (attempt,) = running()
    attempt.context.progress(7)
    assert rig.reject(only(rig.step()).rid, SessionLost("gone")) == []
    assert rig.core.session is not None


# ---- checkpoints ---------------------------------------------------------------------------------------


def test_checkpoint_callback_runs_on_acknowledgement() -> None:
    rig, (attempt,) = running()
    results = CheckpointResults()
    save(rig, attempt, 5, b"half", results)
    message = only(rig.step())
    assert message == m.Checkpoint(message.rid, message.session, [[task_id(1), 1, 5, b"half"]])
    assert results.errors == []
    rig.core.on_message(m.CheckpointReply(message.rid, 9, [0]))
    assert results.errors == [None]
    save(rig, attempt, 6, None, results)
    message = only(rig.step())
    rig.core.on_message(m.CheckpointReply(message.rid, 9, [1]))  # A later checkpoint is already stored.
    assert results.errors == [None, None]


def test_stale_checkpoint_is_an_error() -> None:
    rig, jobs = running(2)
    results = CheckpointResults()
    for attempt in jobs:
        save(rig, attempt, 1, b"x", results)
    message = only(rig.step())
    rig.core.on_message(m.CheckpointReply(message.rid, 9, [[2, 2], 0]))
    assert isinstance(results.errors[0], StaleFence)
    assert results.errors[1] is None


def test_checkpoint_is_retransmitted_with_its_number() -> None:
    rig, (attempt,) = running()
    results = CheckpointResults()
    save(rig, attempt, 5, b"half", results)
    first = only(rig.step())
    rig.core.on_disconnected()
    save(rig, attempt, 6, b"more", results)
    assert rig.step() == []
    rig.connect()
    again = next(message for message in rig.step() if isinstance(message, m.Checkpoint))
    assert [item[2:] for item in again.items] == [[5, b"half"], [6, b"more"]]
    assert again.rid != first.rid
    assert rig.reject(again.rid, Backpressure("full", retry_after=0.05)) == []
    third = next(message for message in rig.advance(200) if isinstance(message, m.Checkpoint))
    assert third.items == again.items
    rig.core.on_message(m.CheckpointReply(third.rid, 9, [0, 0]))
    assert results.errors == [None, None]


def test_checkpoint_of_a_lost_lease_fails_while_disconnected() -> None:
    rig, (attempt,) = running()
    results = CheckpointResults()
    rig.core.on_disconnected()
    save(rig, attempt, 5, b"half", results)
    rig.step()
    rig.core.on_session_lost(rig.core.session or b"")
    rig.step()
    assert [type(error) for error in results.errors] == [StaleFence]


def test_permanent_rejection_reaches_the_handler() -> None:
    rig, (attempt,) = running()
    results = CheckpointResults()
    save(rig, attempt, 5, b"half", results)
    rig.reject(only(rig.step()).rid, InvalidRequest("no"))
    assert [type(error) for error in results.errors] == [InvalidRequest]
    assert rig.core.failure is None


def test_repeated_internal_error_fails_only_that_checkpoint() -> None:
    rig, (first, second) = running(2)
    one, other = CheckpointResults(), CheckpointResults()
    save(rig, first, 5, b"bad", one)
    save(rig, second, 6, b"good", other)
    for _ in range(100):
        for message in rig.advance(500):
            if isinstance(message, m.Checkpoint) and b"bad" in [item[3] for item in message.items]:
                assert one.errors == []
                rig.core.on_message(m.ErrorReply(message.rid, to_wire(InternalError("a bug"))))
            elif isinstance(message, m.Checkpoint):
                rig.core.on_message(m.CheckpointReply(message.rid, 9, [0]))
                assert one.errors == [], "it did not wait for the other"
    assert other.errors == [None]
    assert [type(error) for error in one.errors] == [InternalError]


def test_checkpoints_are_batched_within_limits() -> None:
    rig, (attempt,) = running()
    results = CheckpointResults()
    for number in range(400):
        save(rig, attempt, number, bytes(limits.CHECKPOINT_BYTES_MAX), results)
    seen = 0
    while seen < 400:
        messages = rig.step()
        assert 0 < len(messages) <= IN_FLIGHT_MAX
        for message in messages:
            assert isinstance(message, m.Checkpoint)
            assert sum(len(item[3]) for item in message.items) <= limits.BATCH_BYTES_MAX
            assert [item[2] for item in message.items] == list(range(seen, seen + len(message.items)))
            seen += len(message.items)
            rig.core.on_message(m.CheckpointReply(message.rid, 9, [0] * len(message.items)))
    assert results.errors == [None] * 400


def test_grant_can_include_a_checkpoint() -> None:
    rig = CoreRig(concurrency=2)
    claim = rig.open()
    first, second = rig.reply_with_grants(claim, [*create_grant(1), b"kept"], create_grant(2))
    assert (first.context.checkpoint_data, second.context.checkpoint_data) == (b"kept", None)


def test_checkpoints_are_sent_while_draining() -> None:
    rig, (attempt,) = running()
    results = CheckpointResults()
    rig.core.drain()
    rig.step()
    save(rig, attempt, 5, b"half", results)
    assert isinstance(only(rig.step()), m.Checkpoint)


@pytest.mark.parametrize("is_answered", [True, False])
def test_goaway_waits_for_checkpoints_in_flight(is_answered: bool) -> None:
    rig, (attempt,) = running()
    results = CheckpointResults()
    save(rig, attempt, 5, b"half", results)
    message = only(rig.step())
    rig.core.on_message(m.GoAway("stops"))
    rig.step()
    assert not rig.core.should_reconnect
    if is_answered:
        rig.core.on_message(m.CheckpointReply(message.rid, 9, [0]))
        rig.step()
    else:
        rig.advance(2_000)
    assert rig.core.should_reconnect


# ---- step records --------------------------------------------------------------------------------------


def write_step(rig: CoreRig, attempt: RunningAttempt) -> list[m.Message]:
    rig.core.side_channel.send(attempt.context, AppendSteps(0, [(b"record", None, False)]), lambda _result: None)
    return rig.step()


@pytest.mark.parametrize("waiting", ["nothing", "another write", "stale lease", "goaway", "drain"])
def test_step_reply_asks_for_a_step_if_anything_waits_for_it(waiting: str) -> None:
    rig, attempts = running(IN_FLIGHT_MAX + 1)
    first, *_ = [only(write_step(rig, attempt)) for attempt in attempts[:IN_FLIGHT_MAX]]
    if waiting == "another write":
        assert write_step(rig, attempts[-1]) == []
    elif waiting == "goaway":
        rig.core.on_message(m.GoAway("stops"))
    elif waiting == "drain":
        rig.core.drain()
    status = stale_status(None) if waiting == "stale lease" else 0
    assert rig.core.on_message(m.AppendStepsReply(first.rid, 9, 1, [status])) == (waiting != "nothing")
