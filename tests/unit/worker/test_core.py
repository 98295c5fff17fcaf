"""The worker core's decisions. The tests play the broker, the clock and the executors."""

from typing import Any

import pytest

from tests.unit.worker.rig import LEASE_MS, CoreRig, create_grant, create_handlers, only_message, task_id
from tq import limits
from tq.attempt.logger import FAILED_EVENT
from tq.attempt.outcomes import STOPPED_OUTCOME, outcome_of_crash, outcome_of_result
from tq.errors import (
    Backpressure,
    BrokerUnavailable,
    ConfigError,
    DiskFull,
    InternalError,
    InvalidRequest,
    NotLeader,
    PayloadTooLarge,
    PermissionDenied,
    SessionLost,
    TqError,
    Unauthenticated,
)
from tq.model import cbor
from tq.model.enums import CANCELLED, COMPLETE, FAIL, RELEASE, UNSTARTED, Feature
from tq.protocol import messages as m
from tq.protocol.outcomes import build_failure
from tq.protocol.peer import PING_AFTER_MS, PING_TIMEOUT_FACTOR
from tq.worker.attempts.attempt import StopReason
from tq.worker.attempts.tracker import STOP_GRACE_MS
from tq.worker.core import (
    CLOSE_TIMEOUT_MS,
    MULTI_BROKER_SILENCE_MS,
    REJECTED_BACKOFF_MS,
    UPDATE_RETRY_EVENT,
    WORKER_REJECTED_EVENT,
    WorkerState,
)
from tq.worker.session.reports import UNREPORTABLE_EVENT
from tq.worker.session.retransmit import IN_FLIGHT_MAX

DONE = (COMPLETE, ["", b"done"])


def reports(messages: list[m.Message]) -> list[list[Any]]:
    """Return ``[task number, outcome kind]`` for each outcome in the messages."""
    return [
        [int.from_bytes(item[0], "big"), item[2]]
        for message in messages
        if isinstance(message, m.TaskResult)
        for item in message.items
    ]


# ---- sessions and claims -------------------------------------------------------------------------------


def test_nothing_is_sent_without_a_connection() -> None:
    rig = CoreRig()
    assert rig.step() == []
    assert rig.core.wake_ms() is None


def test_worker_registers_its_types_and_claims_all_slots() -> None:
    rig = CoreRig(concurrency=3)
    rig.connect()
    request = rig.register()
    assert (request.types, request.queues, request.name, request.info) == (
        ["c", "p", "t", *[feature for feature in Feature if feature not in (Feature.MANIFEST, Feature.WATCHED)]],
        ["default"],
        "w",
        {"pid": 1},
    )
    claim = rig.expect_message(m.ClaimTask)
    assert (claim.session, claim.seq, claim.queues, claim.max_n) == (request.session, 1, [], 3)
    assert claim.wait_ms == limits.CLAIM_WAIT_MS_MAX
    assert rig.step() == [], "one claim at a time"


def test_features_are_omitted_at_the_type_limit() -> None:
    handlers = create_handlers()
    for number in range(limits.SESSION_TYPES_MAX - len(handlers)):
        handlers.register(f"t{number}", lambda payload, context: None)
    rig = CoreRig(handlers=handlers)
    rig.connect()
    assert rig.register().types == handlers.types


def test_grant_becomes_an_attempt_with_its_context() -> None:
    rig = CoreRig()
    raw = create_grant(7, "t", b"in", fence=900, attempt=2, crashes=1, deadline_ms=rig.clock.wall_ms() + 5_000)
    (attempt,) = rig.reply_with_grants(rig.open(), raw)
    c = attempt.context
    assert (attempt.payload, c.type, c.queue, c.attempt, c.crashes, c.fence) == (b"in", "t", "default", 2, 1, 900)
    assert c.id == "00000000-0000-0000-0000-000000000007"
    assert c.deadline == pytest.approx(rig.clock.wall_ms() / 1000 + 5)
    assert list(rig.core.attempts.leased) == [900]


def test_claims_never_exceed_free_slots() -> None:
    rig = CoreRig(concurrency=3, prefetch_max=0)
    first, _second = rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2))
    claim = only_message(rig.last_output, m.ClaimTask)
    assert (claim.seq, claim.max_n) == (2, 1)
    (third,) = rig.reply_with_grants(claim, create_grant(3))
    assert rig.last_output == [], "all slots are taken"
    rig.core.on_finished(first, DONE)
    out = rig.step()
    assert only_message(out, m.ClaimTask).max_n == 1
    assert isinstance(out[0], m.TaskResult), "the outcome leaves before the claim, so that one entry has both"
    rig.core.on_finished(third, DONE)
    assert not [message for message in rig.step() if isinstance(message, m.ClaimTask)]


def test_expired_claim_is_renewed_immediately() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.clock.advance_ms(limits.CLAIM_WAIT_MS_MAX)
    rig.core.on_message(m.ClaimReply(claim.rid, 5, []))
    assert only_message(rig.step(), m.ClaimTask).seq == 2


def test_empty_claims_back_off() -> None:
    rig = CoreRig()
    claim = rig.open()
    waits = []
    for _ in range(12):
        rig.core.on_message(m.ClaimReply(claim.rid, 5, []))
        out: list[m.Message] = rig.step()
        started_ms = rig.clock.monotonic_ms()
        while not out:
            wake_ms = rig.core.wake_ms()
            assert wake_ms is not None
            rig.clock.advance_ms(max(1, wake_ms - rig.clock.monotonic_ms()))
            out = rig.step()
        waits.append(rig.clock.monotonic_ms() - started_ms)
        claim = only_message(out, m.ClaimTask)
    assert waits[0] == 0
    assert 50 <= waits[-1] <= 150
    assert sum(waits) > 200


def test_claim_is_repeated_with_its_number_after_reconnecting() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.core.on_disconnected()
    assert rig.step() == []
    rig.connect()
    again = rig.expect_message(m.ClaimTask)
    assert (again.session, again.seq, again.max_n) == (claim.session, claim.seq, claim.max_n)
    assert again.rid != claim.rid
    (attempt,) = rig.reply_with_grants(again, create_grant(1))
    assert attempt.fence == 1
    assert only_message(rig.last_output, m.ClaimTask).seq == 2


def test_registration_is_repeated_after_reconnecting() -> None:
    rig = CoreRig()
    rig.connect()
    first = rig.expect_message(m.RegisterWorker)
    rig.core.on_disconnected()
    rig.connect()
    assert rig.expect_message(m.RegisterWorker).session == first.session


def test_unstarted_outcome_is_reported() -> None:
    rig = CoreRig()
    [attempt] = rig.reply_with_grants(rig.open(), create_grant(1, "p"))
    rig.core.on_finished(attempt, (UNSTARTED, None))
    assert reports(rig.step()) == [[1, UNSTARTED]]


def test_grant_of_an_unregistered_type_is_released() -> None:
    rig = CoreRig()
    assert rig.reply_with_grants(rig.open(), create_grant(1, "unknown")) == []
    assert reports(rig.last_output) == [[1, RELEASE]]
    assert "task of an unregistered type released" in rig.events()
    assert not rig.core.attempts.leased


def test_context_has_the_task_headers() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, headers={"trace": "abc"}))
    assert attempt.context.headers == {"trace": "abc"}


def test_unreadable_spec_is_left_to_other_workers() -> None:
    rig = CoreRig()
    claim = rig.open()
    later = cbor.dumps([task_id(1), "t", b"", "default", 150, {999: 1}])
    (attempt,) = rig.reply_with_grants(claim, [later, 1, 0, 5, LEASE_MS, None, None], create_grant(6))
    assert (attempt.fence, list(rig.core.attempts.leased)) == (6, [6])
    assert reports(rig.last_output) == []
    assert "task needs a newer version of tq" in rig.events()
    rig.core.drain()
    rig.core.on_message(
        m.ClaimReply(only_message(rig.last_output, m.ClaimTask).rid, 5, [[later, 1, 0, 7, LEASE_MS, None, None]])
    )
    assert reports(rig.step()) == []


def test_lost_session_stops_handlers_and_is_reopened() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    claim = only_message(rig.last_output, m.ClaimTask)
    out = rig.reject(claim.rid, SessionLost("ended"))
    assert attempt.context.lost
    assert attempt.context.cancelled
    assert rig.stopped == [attempt]
    assert not rig.core.attempts.leased
    request = only_message(out, m.RegisterWorker)
    assert request.session != claim.session
    rig.core.on_message(m.RegisterReply(request.rid, 1, 1, 1, 1))
    renewed = rig.expect_message(m.ClaimTask)
    assert (renewed.session, renewed.seq) == (request.session, 1)
    assert renewed.max_n == 3, "the lost job has its slot until it ends"
    rig.core.on_finished(attempt, DONE)
    assert reports(rig.step()) == [], "its outcome would be refused"


def test_late_grant_of_a_lost_session_is_released() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.core.on_session_lost(claim.session)
    rig.core.on_message(m.ClaimReply(claim.rid, 5, [create_grant(1)]))
    assert reports(rig.step()) == [[1, UNSTARTED]]
    assert rig.started == []


# ---- outcomes ------------------------------------------------------------------------------------------


def test_burst_of_outcomes_shares_one_message() -> None:
    rig = CoreRig(concurrency=50)
    jobs = rig.reply_with_grants(rig.open(), *[create_grant(n) for n in range(1, 51)])
    for attempt in jobs:
        rig.core.on_finished(attempt, DONE)
    out = rig.step()
    assert reports(out) == [[n, COMPLETE] for n in range(1, 51)]
    assert len(out) == 2
    assert len(rig.core.attempts.leased) == 50, "the leases are ours until the broker answered"
    rig.acknowledge(only_message(out, m.TaskResult))
    assert not rig.core.attempts.leased
    assert rig.core.stats().completed == 50


def test_outcomes_accumulate_at_the_in_flight_limit() -> None:
    rig = CoreRig(concurrency=10)
    jobs = rig.reply_with_grants(rig.open(), *[create_grant(n) for n in range(1, 11)])
    sent = []
    for attempt in jobs:
        rig.core.on_finished(attempt, DONE)
        sent += [message for message in rig.step() if isinstance(message, m.TaskResult)]
    assert [len(message.items) for message in sent] == [1] * IN_FLIGHT_MAX
    out = rig.acknowledge(sent[0])
    assert len(only_message(out, m.TaskResult).items) == 10 - IN_FLIGHT_MAX


def test_outcomes_are_resent_in_order_after_reconnecting() -> None:
    rig = CoreRig()
    first, second = rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2))
    rig.core.on_finished(first, DONE)
    assert reports(rig.step()) == [[1, COMPLETE]]
    rig.core.on_disconnected()
    rig.core.on_finished(second, DONE)
    assert rig.step() == []
    assert set(rig.core.attempts.leased) == {1, 2}
    rig.connect()
    report = only_message(rig.step(), m.TaskResult)
    assert [item[1] for item in report.items] == [1, 2]
    rig.acknowledge(report, 1, 0)  # The first one had already been applied.
    assert not rig.core.attempts.leased
    assert rig.core.statistics.stale == 0


def test_stale_outcome_is_counted_and_logged() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    rig.acknowledge(only_message(rig.step(), m.TaskResult), [2, 4])
    assert rig.core.stats().stale == 1
    assert "outcome discarded because the lease was lost" in rig.events()


def test_large_results_are_split_across_messages() -> None:
    rig = CoreRig()
    jobs = rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2), create_grant(3))
    big = b"x" * (5 * limits.MIB)
    for attempt in jobs:
        rig.core.on_finished(attempt, (COMPLETE, ["", big]))
    sizes = [
        sum(len(item[3][1]) for item in message.items) for message in rig.step() if isinstance(message, m.TaskResult)
    ]
    assert sizes == [10 * limits.MIB, 5 * limits.MIB]
    assert max(sizes) <= limits.BATCH_BYTES_MAX


def test_rejected_batch_is_resent_item_by_item() -> None:
    rig = CoreRig()
    jobs = rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2), create_grant(3))
    for attempt in jobs:
        rig.core.on_finished(attempt, DONE)
    out = rig.reject(only_message(rig.step(), m.TaskResult).rid, InvalidRequest("no"))
    singles = [message for message in out if isinstance(message, m.TaskResult)]
    assert [len(message.items) for message in singles] == [1, 1, 1]
    rig.acknowledge(singles[0])
    rig.acknowledge(singles[2])
    instead = only_message(rig.reject(singles[1].rid, PayloadTooLarge("no room")), m.TaskResult)
    ((id, _fence, outcome, (error, permanent, *_rest)),) = instead.items
    assert (id, outcome, error[0], permanent) == (task_id(2), FAIL, "OutcomeRefused", True)
    assert "no room" in error[1]
    assert [values["id"] for event, values in rig.log_events if event == "broker rejected an outcome"] == [
        task_id(2).hex()
    ]
    assert list(rig.core.attempts.leased) == [2]
    assert reports(rig.reject(instead.rid, InvalidRequest("not even that"))) == []
    assert not rig.core.attempts.leased, "its lease runs out"


def test_rejected_failure_stays_retryable() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, build_failure("E", "text", ""))
    out = rig.reject(only_message(rig.step(), m.TaskResult).rid, InvalidRequest("no"))
    assert only_message(out, m.TaskResult).items[0][3][1] is False


def test_outcomes_are_resent_after_backpressure() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    assert rig.reject(only_message(rig.step(), m.TaskResult).rid, Backpressure("full", retry_after=0.5)) == []
    assert rig.advance(200) == []
    assert reports(rig.advance(800)) == [[1, COMPLETE]]


class RejectingBroker:
    """A broker that rejects every outcome of task 1 with the same error, and accepts all others."""

    def __init__(self, rig: CoreRig, error: TqError) -> None:
        self.rig = rig
        self.error = error
        self.taken: list[list[Any]] = []
        self.is_refusing = True

    def serve(self, messages: list[m.Message], ms: int = 0) -> list[m.Message]:
        """Answer these messages and those sent in the next ``ms``. Return the claims and deregistrations among them."""
        others: list[m.Message] = []
        end_ms = self.rig.clock.monotonic_ms() + ms
        while messages or self.rig.clock.monotonic_ms() < end_ms:
            messages = messages or self.rig.advance(min(1_000, end_ms - self.rig.clock.monotonic_ms()))
            if not messages:
                continue
            message, *messages = messages
            if isinstance(message, m.Ping):
                self.rig.core.on_message(m.PingReply(message.rid, 1))
            elif not isinstance(message, m.TaskResult):
                others.append(message)
                if ms and isinstance(message, m.ClaimTask):
                    self.rig.core.on_message(m.ClaimReply(message.rid, 1, []))
            elif self.is_refusing and any(item[0] == task_id(1) and item[2] != RELEASE for item in message.items):
                messages += self.rig.reject(message.rid, self.error)
            else:
                self.taken += message.items
                messages += self.rig.acknowledge(message)
        return others

    def taken_of(self, number: int) -> list[list[Any]]:
        return [item for item in self.taken if item[0] == task_id(number)]


def test_repeated_internal_error_does_not_block_other_outcomes() -> None:
    rig = CoreRig()
    broker = RejectingBroker(rig, InternalError("a bug"))
    for attempt in rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2), create_grant(3)):
        rig.core.on_finished(attempt, DONE)
    broker.serve(rig.step())
    assert [item[1] for item in broker.taken] == [2, 3], "at once"
    assert list(rig.core.attempts.leased) == [1]
    for _ in range(60):
        broker.serve([], 1_000)
    assert not rig.core.attempts.leased, "not even a failure is taken"
    assert 0 < rig.events().count(UPDATE_RETRY_EVENT) < 20
    assert "OutcomeRefused" not in str(broker.taken)
    assert UNREPORTABLE_EVENT in rig.events()


def test_repeated_internal_error_becomes_a_retryable_failure() -> None:
    rig = CoreRig()
    broker = RejectingBroker(rig, InternalError("a bug"))
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    broker.serve(rig.step())
    while "broker rejected an outcome" not in rig.events():
        assert rig.core.attempts.leased == {1: attempt}
        broker.serve([], 100)
    broker.is_refusing = False
    broker.serve([], 60_000)
    (((_id, _fence, outcome, (error, is_permanent, *_rest)),)) = broker.taken
    assert (outcome, error[0], is_permanent) == (FAIL, "OutcomeRefused", False)
    assert "a bug" in error[1]


def test_result_keeps_its_lease_while_the_disk_is_full() -> None:
    rig = CoreRig(concurrency=1, prefetch_max=0)
    broker = RejectingBroker(rig, DiskFull("no room", retry_after=2))
    claim = rig.open()
    for number in range(1, 30):
        (attempt,) = rig.reply_with_grants(claim, create_grant(number))
        rig.core.on_finished(attempt, (COMPLETE, ["", bytes(1_000)]))
        claim = only_message(broker.serve(rig.step()), m.ClaimTask)
        assert [item[1] for item in broker.taken] == list(range(2, number + 1))
        assert list(rig.core.attempts.leased) == [1]
    broker.serve([claim], 600_000)
    assert list(rig.core.attempts.leased) == [1], "however long it takes"
    broker.is_refusing = False
    broker.serve([], 200_000)
    assert [item[2] for item in broker.taken_of(1)] == [COMPLETE]
    assert not rig.core.attempts.leased


def test_claims_pause_while_rejected_results_are_too_large() -> None:
    rig = CoreRig(concurrency=1)
    claims = [rig.open()]
    count = 0
    while claims:
        count += 1
        (attempt,) = rig.reply_with_grants(claims[0], create_grant(count))
        rig.core.on_finished(attempt, (COMPLETE, ["", bytes(limits.RESULT_BYTES_MAX)]))
        out = rig.step()
        out += rig.reject(only_message(out, m.TaskResult).rid, DiskFull("no", retry_after=600))
        claims = [message for message in out if isinstance(message, m.ClaimTask)]
    assert 2 < count < 10
    fences = list(rig.core.attempts.leased)
    assert rig.core.session is not None
    rig.core.on_heartbeat_reply(
        rig.core.session, m.HeartbeatReply(1, [], [[task_id(fence), fence] for fence in fences], False)
    )
    assert only_message(rig.step(), m.ClaimTask), "whose lease is lost need not be kept"
    assert not rig.core.attempts.leased
    assert rig.core.stats().stale == count


def test_drain_releases_a_result_rejected_by_a_full_disk() -> None:
    rig = CoreRig(drain_ms=5_000)
    broker = RejectingBroker(rig, DiskFull("no room", retry_after=2))
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    broker.serve(rig.step())
    rig.core.drain()
    assert broker.serve([], 4_000) == []
    (message,) = broker.serve([], 1_001)
    assert isinstance(message, m.DeregisterWorker)
    assert any("--drain" in values.get("hint", "") for _event, values in rig.log_events)


def test_child_crash_abandons_only_its_own_lease() -> None:
    rig = CoreRig()
    first, second = rig.reply_with_grants(rig.open(), create_grant(1, "p"), create_grant(2, "p"))
    rig.core.on_finished(first, outcome_of_crash("WorkerCrashed", "the child process was killed by SIGSEGV"))
    out = rig.step()
    assert first.fence not in rig.core.attempts.leased
    assert reports(out) == []
    assert second.fence in rig.core.attempts.leased
    assert not second.context.cancelled
    assert "task process crashed" in rig.events()


# ---- stopping ------------------------------------------------------------------------------------------


def cancel_pushed(rig: CoreRig, number: int, grace_ms: int = 10_000) -> None:
    session = rig.core.session
    assert session is not None
    rig.core.on_message(m.CancelRunning(session, [[task_id(number), number, grace_ms]]))


def test_cancellation_stops_the_handler_once_and_is_reported() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    cancel_pushed(rig, 1)
    cancel_pushed(rig, 1)
    rig.core.on_heartbeat_reply(rig.core.session or b"", m.HeartbeatReply(1, [[task_id(1), 1, 10_000]], [], False))
    rig.step()
    assert rig.stopped == [attempt]
    assert attempt.context.cancelled
    assert not attempt.context.lost
    rig.core.on_finished(attempt, STOPPED_OUTCOME)
    assert reports(rig.step()) == [[1, CANCELLED]]


def test_completion_despite_cancellation_is_reported() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    cancel_pushed(rig, 1)
    rig.step()
    rig.core.on_finished(attempt, DONE)
    assert reports(rig.step()) == [[1, COMPLETE]]


def test_cancellation_for_another_session_or_fence_is_ignored() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_message(m.CancelRunning(b"X" * 16, [[task_id(1), 1, 0]]))
    cancel_pushed(rig, 2)
    rig.step()
    assert not attempt.context.cancelled


def test_cancelled_process_is_killed_after_the_grace_period() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, "p"))
    cancel_pushed(rig, 1, grace_ms=3_000)
    rig.step()
    rig.advance(2_999)
    assert rig.killed == []
    rig.advance(1)
    assert rig.killed == [attempt]


@pytest.mark.parametrize("type_", ["t", "c"])
def test_unkillable_handler_keeps_its_slot_and_loses_its_lease(type_: str) -> None:
    rig = CoreRig(concurrency=2)
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, type_))
    claim = only_message(rig.last_output, m.ClaimTask)
    cancel_pushed(rig, 1, grace_ms=3_000)
    rig.step()
    rig.advance(3_000)
    assert rig.killed == [attempt], "told once more: a coroutine may have caught the first"
    assert not rig.core.attempts.leased
    assert rig.core.stats().stuck == 1
    rig.reply_with_grants(claim, create_grant(2))
    assert not [message for message in rig.last_output if isinstance(message, m.ClaimTask)], "both slots are taken"
    rig.core.on_finished(attempt, DONE)
    out = rig.step()
    assert reports(out) == []
    assert only_message(out, m.ClaimTask).max_n == 1


@pytest.mark.parametrize(
    ("reason", "limit"), [(StopReason.TIMEOUT, "timeout_ms"), (StopReason.DEADLINE, "deadline_ms")]
)
def test_time_limit_stops_the_handler_without_a_report(reason: StopReason, limit: str) -> None:
    rig = CoreRig()
    end_ms = 2_000 if limit == "timeout_ms" else rig.clock.wall_ms() + 2_000
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, **{limit: end_ms}))  # type: ignore[arg-type]
    rig.advance(1_999)
    assert not attempt.context.cancelled
    rig.advance(1)
    assert attempt.stop_reason is reason
    assert rig.stopped == [attempt]
    rig.core.on_finished(attempt, STOPPED_OUTCOME)
    assert reports(rig.step()) == []
    assert not rig.core.attempts.leased


def test_result_after_the_timeout_is_not_sent() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, timeout_ms=2_000))
    rig.advance(2_000)
    rig.core.on_finished(attempt, DONE)
    assert reports(rig.step()) == [], "a new leader would accept it"
    assert not rig.core.attempts.leased


def test_timed_out_process_is_killed_after_a_short_grace_period() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, "p", timeout_ms=2_000))
    rig.advance(2_000 + STOP_GRACE_MS)
    assert rig.killed == [attempt]


def test_deadline_uses_the_cluster_clock() -> None:
    rig = CoreRig()
    rig.connect(ahead_ms=3_600_000)  # The worker's clock is wrong by an hour.
    rig.register()
    deadline_ms = rig.clock.wall_ms() + 3_600_000 + 2_000
    (attempt,) = rig.reply_with_grants(rig.expect_message(m.ClaimTask), create_grant(1, deadline_ms=deadline_ms))
    assert attempt.context.deadline == pytest.approx(rig.clock.wall_ms() / 1000 + 2), (
        "on the clock that the handler reads"
    )
    rig.advance(1_999)
    assert not attempt.context.cancelled
    rig.advance(1)
    assert attempt.stop_reason is StopReason.DEADLINE


def test_timers_of_finished_attempts_are_pruned() -> None:
    rig = CoreRig(concurrency=1)
    claim = rig.open()
    for number in range(1, 3_000):
        (attempt,) = rig.reply_with_grants(claim, create_grant(number, timeout_ms=3_600_000))
        rig.core.on_finished(attempt, DONE)
        out = rig.step()
        claim = only_message(out, m.ClaimTask)
        rig.acknowledge(only_message(out, m.TaskResult))
    assert len(rig.core.attempts._timers) < 1_100


def test_lost_lease_stops_the_handler_and_drops_its_outcome() -> None:
    rig = CoreRig()
    first, second = rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2))
    session = rig.core.session
    assert session is not None
    rig.core.on_heartbeat_reply(session, m.HeartbeatReply(1, [], [[task_id(1), 1]], False))
    rig.step()
    assert first.context.lost
    assert first.stop_reason is StopReason.LOST
    assert not second.context.cancelled
    rig.core.on_finished(first, STOPPED_OUTCOME)
    assert reports(rig.step()) == []


@pytest.mark.parametrize(
    ("elapsed_ms", "is_lost", "is_logged"), [(2_000, False, True), (2_000, True, True), (1_000, True, False)]
)
def test_error_after_a_timeout_is_logged_but_not_sent(elapsed_ms, is_lost, is_logged):
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, timeout_ms=2_000))
    rig.advance(elapsed_ms)
    if is_lost:
        rig.core.on_heartbeat_reply(rig.core.session, m.HeartbeatReply(1, [], [[task_id(1), 1]], False))
    rig.core.on_finished(attempt, build_failure("OSError", "read timed out", ""))
    assert reports(rig.step()) == []
    assert rig.events().count(FAILED_EVENT) == is_logged


def test_lease_lost_after_the_outcome_stops_nothing() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    session = rig.core.session
    assert session is not None
    report = only_message(rig.step(), m.TaskResult)
    rig.core.on_heartbeat_reply(session, m.HeartbeatReply(1, [], [[task_id(1), 1]], False))
    rig.acknowledge(report)
    assert rig.stopped == []


def test_heartbeat_reply_for_an_older_session_is_ignored() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_heartbeat_reply(b"X" * 16, m.HeartbeatReply(1, [], [[task_id(1), 1]], True))
    rig.core.on_session_lost(b"X" * 16)
    rig.step()
    assert not attempt.context.cancelled
    assert rig.core.state is WorkerState.RUNNING


def test_unrequested_stop_is_a_failure() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, STOPPED_OUTCOME)
    (item,) = only_message(rig.step(), m.TaskResult).items
    assert item[2] == FAIL


# ---- draining ------------------------------------------------------------------------------------------


def test_drain_finishes_handlers_and_closes_the_session() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    claim = only_message(rig.last_output, m.ClaimTask)
    rig.core.drain()
    assert rig.step() == []
    rig.core.on_message(m.ClaimReply(claim.rid, 5, [create_grant(2)]))
    out = rig.step()
    assert reports(out) == [[2, UNSTARTED]], "what the parked claim still brought"
    assert rig.started == [attempt]
    rig.acknowledge(only_message(out, m.TaskResult))
    rig.core.on_finished(attempt, DONE)
    out = rig.step()
    assert reports(out) == [[1, COMPLETE]]
    assert rig.core.state is WorkerState.DRAINING
    bye = only_message(rig.acknowledge(only_message(out, m.TaskResult)) + rig.step(), m.DeregisterWorker)
    assert bye.session == claim.session
    rig.core.on_message(m.DeregisterReply(bye.rid, 9))
    assert rig.core.state is WorkerState.STOPPED


def test_session_lost_on_the_claim_completes_the_shutdown() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.core.drain()
    only_message(rig.step() + rig.step(), m.DeregisterWorker)
    rig.reject(claim.rid, SessionLost("closed"))
    assert rig.core.state is WorkerState.STOPPED
    assert "session lost" not in rig.events()


def test_heartbeat_that_follows_the_deregistration_reports_no_lost_session() -> None:
    rig = CoreRig()
    session = rig.open().session
    rig.core.on_disconnected()
    rig.core.drain()
    rig.step()
    rig.advance(CLOSE_TIMEOUT_MS)
    rig.core.on_session_lost(session)
    rig.step()
    assert rig.core.state is WorkerState.STOPPED
    assert "session lost" not in rig.events()


def test_unanswered_deregistration_times_out() -> None:
    rig = CoreRig()
    rig.open()
    rig.core.on_disconnected()
    rig.core.drain()
    rig.step()
    assert rig.core.state is WorkerState.CLOSING
    rig.advance(CLOSE_TIMEOUT_MS)
    assert rig.core.state is WorkerState.STOPPED
    assert "could not close the session" in rig.events()


def test_deregistration_waits_for_outcomes_in_flight() -> None:
    """Outcomes that arrive after the deregistration would be stale."""
    rig = CoreRig(drain_ms=1_000)
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    report = only_message(rig.step(), m.TaskResult)
    rig.core.drain()
    assert rig.advance(1_000) == []
    assert rig.core.state is WorkerState.CLOSING
    only_message(rig.acknowledge(report), m.DeregisterWorker)


def test_drain_without_a_session_stops_immediately() -> None:
    rig = CoreRig()
    rig.core.drain()
    rig.step()
    assert rig.core.state is WorkerState.STOPPED


def test_drain_waits_for_unacknowledged_outcomes() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    report = only_message(rig.step(), m.TaskResult)
    rig.core.drain()
    rig.advance(1_000)
    assert rig.core.state is WorkerState.DRAINING
    rig.core.on_disconnected()
    rig.advance(1_000)
    assert rig.core.state is WorkerState.DRAINING
    rig.connect()
    again = only_message(rig.step(), m.TaskResult)
    assert again.items == report.items
    rig.acknowledge(again)
    assert rig.core.state is WorkerState.CLOSING


def test_broker_can_request_a_drain() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.core.on_heartbeat_reply(claim.session, m.HeartbeatReply(1, [], [], True))
    assert rig.core.state is WorkerState.DRAINING


def test_final_messages_report_outcomes_and_deregister() -> None:
    rig = CoreRig()
    first, _second = rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2))
    rig.core.on_finished(first, DONE)
    out = rig.core.final_messages()
    assert reports(out) == [[1, COMPLETE]]
    assert isinstance(out[-1], m.DeregisterWorker)
    assert rig.core.state is WorkerState.STOPPED


def test_final_messages_are_empty_without_a_connection() -> None:
    rig = CoreRig()
    rig.open()
    rig.core.on_disconnected()
    assert rig.core.final_messages() == []
    assert rig.core.state is WorkerState.STOPPED


# ---- brokers that reject, shut down or stay silent ----------------------------------------------------


def test_unknown_error_code_uses_its_retry_hint() -> None:
    rig = CoreRig()
    claim = rig.open()
    rig.core.on_message(m.ErrorReply(claim.rid, ["LATER", "not yet", True, 100, None, "broker", {}]))
    assert only_message(rig.advance(500), m.ClaimTask).seq == claim.seq


def test_not_leader_reconnects_to_the_leader() -> None:
    rig = CoreRig()
    rig.connect()
    request = rig.expect_message(m.RegisterWorker)
    rig.reject(request.rid, NotLeader("no", leader="b:1"))
    assert rig.core.should_reconnect
    assert rig.core.leader_hint == "b:1"
    rig.core.on_disconnected()
    rig.connect()
    assert rig.expect_message(m.RegisterWorker).session == request.session


def test_permanent_rejection_stops_a_new_worker() -> None:
    rig = CoreRig()
    rig.connect()
    rig.reject(rig.expect_message(m.RegisterWorker).rid, InvalidRequest("queues is ..."))
    assert rig.core.state is WorkerState.STOPPED
    assert isinstance(rig.core.failure, InvalidRequest)


def test_permanent_rejection_does_not_stop_a_registered_worker() -> None:
    """An operator may fix the key, certificate or node, so there is no reason to stop the handlers."""
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    claim = only_message(rig.last_output, m.ClaimTask)
    rig.core.on_worker_rejected(ConfigError("the certificate of b:1 has expired"))
    for _ in range(2):
        assert rig.reject(claim.rid, PermissionDenied("needs the permission work")) == []
        claim = only_message(rig.advance(2 * REJECTED_BACKOFF_MS), m.ClaimTask)
    rig.core.on_finished(attempt, DONE)
    report = only_message(rig.step(), m.TaskResult)
    assert rig.reject(report.rid, Unauthenticated("this key was revoked")) == [], "the result is not given up"
    assert only_message(rig.advance(2 * REJECTED_BACKOFF_MS), m.TaskResult).items == report.items
    assert rig.core.state is WorkerState.RUNNING
    assert [values["error"] for event, values in rig.log_events if event == WORKER_REJECTED_EVENT] == [
        "the certificate of b:1 has expired",
        "needs the permission work",
        "this key was revoked",
    ], "each is told once"


def test_permanent_rejection_does_not_stop_a_restarted_worker() -> None:
    rig = CoreRig(has_registered_before=True)
    rig.core.on_worker_rejected(ConfigError("the certificate of b:1 has expired"))
    assert rig.core.state is WorkerState.RUNNING


def test_temporarily_rejected_claim_is_repeated_with_its_number() -> None:
    rig = CoreRig()
    claim = rig.open()
    assert rig.reject(claim.rid, BrokerUnavailable("busy", retry_after=0.2)) == []
    again = only_message(rig.advance(500), m.ClaimTask)
    assert again.seq == claim.seq


def test_long_backoff_does_not_busy_loop() -> None:
    """The rig fails if the core keeps asking to be woken immediately."""
    rig = CoreRig()
    claim = rig.open()
    rig.reject(claim.rid, Backpressure("full", retry_after=8))
    assert only_message(rig.advance(PING_AFTER_MS + 7_000), m.ClaimTask).seq == claim.seq


def test_goaway_waits_for_outcomes_but_not_the_claim() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    report = only_message(rig.step(), m.TaskResult)
    rig.core.on_message(m.GoAway("stopping", "b:1"))
    assert rig.step() == []
    assert not rig.core.should_reconnect
    rig.acknowledge(report)
    assert rig.core.should_reconnect
    assert rig.core.leader_hint == "b:1"


def test_goaway_wait_times_out() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, DONE)
    rig.step()
    rig.core.on_message(m.GoAway("stopping"))
    rig.advance(2_000)
    assert rig.core.should_reconnect


def test_silent_broker_is_pinged_and_then_dropped() -> None:
    rig = CoreRig()
    rig.open()
    (ping,) = rig.advance(PING_AFTER_MS)
    assert isinstance(ping, m.Ping)
    rig.core.on_message(m.PingReply(ping.rid, 1))
    assert only_message(rig.advance(PING_AFTER_MS), m.Ping).rid != ping.rid
    rig.advance(PING_TIMEOUT_FACTOR * PING_AFTER_MS - 1)
    assert not rig.core.should_reconnect
    rig.advance(1)
    assert rig.core.should_reconnect
    assert "broker is not responding" in rig.events()


def test_silent_broker_is_dropped_sooner_if_there_are_others() -> None:
    rig = CoreRig(has_others=True)
    rig.open()
    (ping,) = rig.advance(MULTI_BROKER_SILENCE_MS)
    assert isinstance(ping, m.Ping)
    rig.advance(PING_TIMEOUT_FACTOR * MULTI_BROKER_SILENCE_MS - 1)
    assert not rig.core.should_reconnect
    rig.advance(1)
    assert rig.core.should_reconnect


def test_stalled_worker_does_not_blame_the_broker() -> None:
    rig = CoreRig()
    rig.open()
    rig.advance(PING_AFTER_MS)
    assert rig.core.wake_ms() is not None
    rig.clock.advance_ms(60_000)  # A handler blocked the loop while the reply waited in the socket.
    rig.step()
    assert not rig.core.should_reconnect


def test_connection_level_error_drops_the_connection() -> None:
    rig = CoreRig()
    rig.open()
    rig.reject(None, Backpressure("too slow"))
    assert rig.core.should_reconnect


def test_failed_attempt_is_reported_and_logged() -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, build_failure("ValueError", "no", "trace", retry_after_ms=5))
    (item,) = only_message(rig.step(), m.TaskResult).items
    assert item == [task_id(1), 1, FAIL, [["ValueError", "no", "trace"], False, 5, None, ["", False]]]
    assert rig.core.stats().failed == 1
    ((event, values),) = [note for note in rig.log_events if "attempt" in note[0]]
    assert (event, values["type"], values["error"]) == ("attempt failed", "t", "ValueError: no")
    assert values["exception"] == "trace"


@pytest.mark.parametrize("situation", ["idle", "draining", "stale"])
def test_acknowledged_outcome_needs_a_step_only_if_something_depends_on_it(situation: str) -> None:
    rig = CoreRig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, outcome_of_result("", None))
    report = only_message(rig.step(), m.TaskResult)
    if situation == "draining":
        rig.core.drain()
        rig.step()
    reply = m.ResultReply(report.rid, 9, [[1, None] if situation == "stale" else 0])
    assert rig.core.on_message(reply) == (situation != "idle")
