"""The worker without sockets, threads and time of its own: what to say to the broker, what to run, what to stop.

Theory. The shell tells what happened (a connection opened or was lost, a message came, a handler ended, a signal)
and then calls ``step``: it answers the messages to send now, and leaves orders to the executors in ``jobs``, which
has what runs and what is held. ``wake_ms`` says when to call again though nothing happened. The clock is an argument.

Rules
- One claim at a time, for as many tasks as slots are free, and numbered. It is parked at the broker. If its
  connection is lost before the answer, the same number is sent again: what was granted and not seen comes then.
- While tasks are short, claims are for some more, which are then at hand (``ahead``). If a claim got all that it asked
  for, there are more: then the next one does not wait for a free slot, nor at the broker.
- Outcomes leave in batches (``outbox``), before the claim, so that one entry of the log has both. While tasks are at
  hand they gather for GATHER_MS: who waits for one of those waits behind others anyway, and each message costs the
  broker several times what an outcome does.
- What the broker refuses costs what it was about, and nothing else. A full disk has room some time: until then the
  outcome waits and keeps its lease. An error of the broker's own may pass; after a few tries the attempt has failed by
  it.
- A worker that never had a session ends by a refusal that does not pass by itself: it was told something wrong. One
  that had a session was told right. Somebody is about to mend the broker's certificate, the key, or what it may do: so
  it goes on trying, and keeps what it runs.
- SESSION_LOST: all leases are gone, so all handlers are told; a new session with a new id begins.
- Draining: no claims; what is at hand, and what a parked claim still brings, goes back at once; with nothing left, or
  when the time is over, the session is closed, which gives back what is held without counting an attempt.

Rejected: a claim for each slot that gets free (a sync for each task); replacing the parked claim whenever a slot gets
free (two claims may be granted both, and the worker holds more than it can run); an outcome message for each task
(three times the work at both ends).
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Final, TypeVar

import attrs

from tq import limits
from tq.errors import (
    DiskFull,
    InternalError,
    NotLeader,
    PermissionDenied,
    SessionLost,
    TqError,
    Unauthenticated,
    Unsupported,
    from_wire,
)
from tq.model.enums import FAIL, Feature
from tq.protocol import messages as m
from tq.protocol.outcomes import AttemptOutcome, OutcomeItem, estimate_size
from tq.protocol.peer import PING_AFTER_MS, Keepalive, Liveness, to_request_id
from tq.system import Clock, Random
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.outcomes import replace_rejected_outcome
from tq.worker.attempts.prefetch import PrefetchQueue
from tq.worker.attempts.side_channel import SideChannel
from tq.worker.attempts.tracker import AttemptTracker, Statistics
from tq.worker.handlers import Handlers
from tq.worker.session.queue_warnings import UNKNOWN_QUEUE_EVENT, QueueNameChecker
from tq.worker.session.retransmit import RetransmitQueue
from tq.worker.session.schedules import ScheduleDeclarer

BACKOFF_MS_MIN: Final = 50  # after "not now"
INTERNAL_ERROR_BACKOFF_MS: Final = 1_000  # after an error of the broker's own
REJECTED_BACKOFF_MS: Final = 2_000  # after a refusal that somebody has to mend
INTERNAL_ERRORS_MAX: Final = 5  # for the same outcome, or checkpoint
REJECTED_BYTES_MAX: Final = 64 * limits.MIB  # of outcomes that wait for room: with more there are no claims
EMPTY_CLAIM_BACKOFF_MS_MAX: Final = 100  # between claims that come back empty at once
MULTI_BROKER_SILENCE_MS: Final = 1_000  # silence of a broker when there are others
STALL_MS: Final = 1_000  # a step so much behind its time means that we could not listen
FOREVER_MS: Final = limits.DURATION_MS_MAX
PREFETCH_FEATURE: Final = "slots"  # a feature of brokers: they take claims for more than can begin
STEPS_FEATURE: Final = "steps"  # another one: they keep what tasks remember
LAST_LINES_FEATURE: Final = "last_lines"  # a feature of brokers: they store the log lines of timeouts and crashes
REPORT_LINGER_MS: Final = 5
GOAWAY_GRACE_MS: Final = 1_000  # for what is in flight after GOAWAY
CLOSE_TIMEOUT_MS: Final = 3_000  # for the last words

# Events of the log, said aloud:
INTERNAL_ERROR_EVENT: Final = "broker returned an internal error"
UPDATE_RETRY_EVENT: Final = "broker could not process a task update, retrying"
WORKER_REJECTED_EVENT: Final = "brokers rejected this worker, retrying"
UNREPORTABLE_EVENT: Final = "could not report an outcome, the task's lease will expire"

T = TypeVar("T")


class WorkerState(enum.Enum):
    RUNNING = "running"
    DRAINING = "draining"
    CLOSING = "closing"  # DEREGISTER_WORKER is to be answered
    STOPPED = "over"


@attrs.frozen
class WorkerSettings:
    name: str
    queues: list[str]
    concurrency: int
    drain_ms: int
    info: dict[str, Any]
    has_multiple_brokers: bool = False  # a broker that is silent can be left for another
    explicit_queues: tuple[str, ...] = ()  # somebody's word alone; a slip is possible
    app_queues: tuple[str, ...] = ()  # the app's tasks name them
    crons: Sequence[tuple[str, dict[str, Any]]] = ()  # name and plan of each schedule of the app
    prefetch_max: int = limits.WORKER_PREFETCH_DEFAULT  # tasks at hand at most, beyond those that run
    has_registered_before: bool = False  # in an earlier life


@attrs.define
class PendingClaim:
    """One that is not answered. rid None: it must be sent (again)."""

    seq: int
    max_n: int
    slots: int  # how many of them can begin at once
    rid: int | None = None
    sent_ms: int = 0

    @property
    def is_prefetching(self) -> bool:
        return self.max_n > self.slots


class WorkerCore:
    """See the theory above."""

    def __init__(self, settings: WorkerSettings, handlers: Handlers, clock: Clock, random: Random) -> None:
        self.state = WorkerState.RUNNING
        self._silence = Keepalive(
            MULTI_BROKER_SILENCE_MS if settings.has_multiple_brokers else PING_AFTER_MS
        )  # a claim is owed at all times
        self.statistics = Statistics()
        self.session: bytes | None = None  # open at the cluster
        self.registration: m.RegisterReply | None = None
        self.failure: TqError | None = None  # why the worker cannot go on
        self.leader_hint: str | None = None  # named by a broker that is not it
        self.success_count = 0  # that were no errors; the shell sees from it that a broker serves us
        self.log_events: list[tuple[str, dict[str, Any]]] = []  # for the log: event, values
        self._settings = settings
        self._handlers = handlers
        self._clock = clock
        self._random = random
        self._is_connected = False
        self._goaway_deadline_ms: int | None = None  # GOAWAY: give up the connection then
        self._is_dropped = False
        self._next_rid = map(to_request_id, count()).__next__
        self._next_session = random.bytes(limits.ID_BYTES)
        self._register_rid: int | None = None
        self._queue_checker = QueueNameChecker(settings.explicit_queues, settings.app_queues)
        self._schedule_declarer = ScheduleDeclarer(settings.crons, self._log_event)
        self._logged_rejections: set[str] = set()  # for good, that were told since a session was opened
        self._claim_seq = 0
        self._claim: PendingClaim | None = None
        self._was_claim_full = False  # the last claim got all that it asked for
        self._empty_claims = 0  # in a row, that came back at once
        self._claim_after_ms = 0
        self._backoff_until_ms = 0
        self._reports: RetransmitQueue[OutcomeItem] = RetransmitQueue(estimate_size, limits.BATCH_TASKS_MAX)
        self.side_channel = SideChannel(clock)
        self.prefetch = PrefetchQueue(settings.prefetch_max)
        self.attempts = AttemptTracker(
            handlers, clock, self._reports, self.statistics, self._log_event, settings.concurrency, self.prefetch, self.side_channel
        )  # fmt: skip
        self.on_finished: Callable[[RunningAttempt, AttemptOutcome], None] = self.attempts.on_finished
        self._deregister_rid: int | None = None
        self._drain_until_ms = 0
        self._expected_step_ms = clock.monotonic_ms() + FOREVER_MS  # when ``step`` should come at the latest

    # ---- the connection ----------------------------------------------------------------------------

    def on_connected(self, hello: m.HelloReply) -> None:
        """HELLO was answered on a new connection."""
        now_ms = self._clock.monotonic_ms()
        self._is_connected = True
        self._is_dropped = False
        self._goaway_deadline_ms = None
        self._silence.on_received(now_ms)
        self._backoff_until_ms = 0
        self.attempts.set_log_time(hello.time_ms)
        self.side_channel.on_connected([job.context for job in self.attempts.running.values()])
        self.leader_hint = None
        self.attempts.supports_prefetch = PREFETCH_FEATURE in hello.features
        self.attempts.last_lines.is_supported = LAST_LINES_FEATURE in hello.features
        self.side_channel.supports_steps = STEPS_FEATURE in hello.features
        self.statistics.connections += 1

    def on_disconnected(self) -> None:
        """The connection is gone: what it had in flight is sent again on the next one."""
        self._is_connected = False
        self._register_rid = self._deregister_rid = None
        if self._claim is not None:
            self._claim.rid = None
        self._reports.on_disconnected()
        for outbox in self.side_channel.queues:
            outbox.on_disconnected()
        self._schedule_declarer.on_disconnected()

    @property
    def has_registered(self) -> bool:
        """The cluster has taken this worker once, as it was started."""
        return self._settings.has_registered_before or self.statistics.sessions > 0

    @property
    def should_reconnect(self) -> bool:
        """The shell shall close this connection and open another."""
        return self._is_connected and self._is_dropped

    def on_message(self, message: m.Message) -> None:
        now_ms = self._clock.monotonic_ms()
        self._silence.on_received(now_ms)
        kind = message.__class__
        if kind is m.ClaimReply:
            self._on_claim_reply(message)  # type: ignore[arg-type]
        elif kind is m.ResultReply:
            self._on_result_reply(message)  # type: ignore[arg-type]
        elif isinstance(message, m.CheckpointReply):
            self.side_channel.on_checkpoint_reply(message.rid, message.items)
        elif isinstance(message, m.RememberReply):
            self.attempts.on_leases_lost(self.side_channel.on_steps_stored(message))
        elif isinstance(message, (m.InputsReply, m.StepsReply)):
            self.side_channel.on_page_reply(message)
        elif isinstance(message, m.CancelRunning):
            if message.session == self.session:
                self.attempts.cancel(message.tasks)
        elif isinstance(message, m.RegisterReply):
            self._on_register_reply(message)
        elif isinstance(message, m.ErrorReply):
            self.on_request_failed(message.rid, from_wire(message.error))
        elif isinstance(message, m.DeregisterReply):
            if message.rid == self._deregister_rid:
                self._set_stopped()
        elif isinstance(message, m.QueuesReply):
            for values in self._queue_checker.on_reply(message):
                self._log_event(UNKNOWN_QUEUE_EVENT, values)
        elif isinstance(message, m.DeclareCronsReply):
            self._schedule_declarer.on_reply(message)
        elif isinstance(message, m.GoAway):
            self.leader_hint = message.leader
            self._goaway_deadline_ms = now_ms + GOAWAY_GRACE_MS

    # ---- time and messages -------------------------------------------------------------------------

    def step(self) -> list[m.Message]:
        """Let time pass; what to send on the present connection now."""
        now_ms = self._clock.monotonic_ms()
        if now_ms - self._expected_step_ms > STALL_MS:
            # A handler held the loop, or the process stood still: the broker was not silent, we did not listen.
            self._silence.on_received(now_ms)
        self._expected_step_ms = now_ms + FOREVER_MS
        asides = self.side_channel
        if asides.is_busy:
            asides.collect()
            while asides.suspended:
                self.attempts.on_suspended(asides.suspended.popleft())
        jobs_ms = self.attempts.wake_ms
        if jobs_ms is not None and jobs_ms <= now_ms:
            self.attempts.fire_timers(now_ms)
        if self.state is WorkerState.DRAINING:
            self._continue_drain(now_ms)
        elif self.state is WorkerState.CLOSING and now_ms >= self._drain_until_ms:
            self._log_event("could not close the session", {"unreported": self.stats().unreported})
            self._set_stopped()
        if not self._is_connected or self._is_dropped:
            return []
        if self._goaway_deadline_ms is not None:
            self._handle_goaway(now_ms)
            return []
        if now_ms < self._backoff_until_ms:
            return []
        out: list[m.Message] = []
        claims: list[m.Message] = []
        if self.session is not None and self.state is WorkerState.RUNNING:
            self._add_claim(claims, now_ms)
            out += self._schedule_declarer.take_messages(self._next_rid, self.session, now_ms)
        if self._reports.has_unsent:
            self._add_reports(out, now_ms, REPORT_LINGER_MS if len(self.prefetch) and not claims else 0)
        if asides.is_busy and self.session is not None:
            out += asides.take_messages(self._next_rid, self.session, now_ms)
        if self.session is not None:
            out += self.attempts.last_lines.take_messages(self._next_rid, self.session)
        out += claims
        if self.session is None:
            self._add_register(out)
        elif self.state is WorkerState.CLOSING:
            self._add_deregister(out)
        self._check_liveness(out, now_ms)
        return out

    def wake_ms(self) -> int | None:
        """When ``step`` must be called again though nothing happened (monotonic), or None."""
        times = []
        jobs_ms = self.attempts.wake_ms
        if jobs_ms is not None:
            times.append(jobs_ms)
        if self.state is WorkerState.DRAINING or self.state is WorkerState.CLOSING:
            times.append(self._drain_until_ms)
        if self._is_connected and not self._is_dropped:
            now_ms = self._clock.monotonic_ms()
            # As ``step``, which looks no further while it leaves or waits.
            if self._goaway_deadline_ms is not None:
                times.append(self._goaway_deadline_ms)
            elif self._backoff_until_ms > now_ms:
                times.append(self._backoff_until_ms)
            else:
                times.append(self._silence.next_deadline_ms())
                if self._claim_after_ms > now_ms:
                    times.append(self._claim_after_ms)
                reports_ms = self._reports.wake_ms()
                if reports_ms is not None:
                    times.append(reports_ms)
                declare_ms = self._schedule_declarer.wake_ms()
                if declare_ms is not None and self.session is not None and self.state is WorkerState.RUNNING:
                    times.append(max(declare_ms, now_ms))
                if self.side_channel.is_busy and self.session is not None:
                    asides_ms = self.side_channel.wake_ms(now_ms)
                    if asides_ms is not None:
                        times.append(asides_ms)
        if not times:
            return None
        self._expected_step_ms = min(times)
        return self._expected_step_ms

    def _add_register(self, out: list[m.Message]) -> None:
        if self._register_rid is not None or self.state is not WorkerState.RUNNING:
            return
        self._register_rid = self._next_rid()
        settings = self._settings
        types = [*self._handlers.types, *Feature][: limits.SESSION_TYPES_MAX]
        out.append(
            m.RegisterWorker(
                self._register_rid, self._next_session, settings.name, types, settings.queues, settings.info
            )
        )  # fmt: skip
        if self._queue_checker:
            out.append(self._queue_checker.create_request(self._next_rid()))

    def _add_claim(self, out: list[m.Message], now_ms: int) -> None:
        claim = self._claim
        if claim is None:
            if now_ms < self._claim_after_ms or self._reports.rejected_bytes > REJECTED_BYTES_MAX:
                return
            held_max = limits.SESSION_TASKS_MAX - len(self.attempts.leased)
            free = min(self._settings.concurrency - len(self.attempts.running), held_max)
            more = 0
            if self.attempts.supports_prefetch and (free > 0 or self._was_claim_full):
                more = min(self.prefetch.capacity(now_ms), held_max - free)
            if free + more <= 0:
                return
            self._claim_seq += 1
            claim = self._claim = PendingClaim(self._claim_seq, free + more, free)
        elif claim.rid is not None:
            return
        claim.rid = self._next_rid()
        claim.sent_ms = now_ms
        assert self.session is not None
        if claim.is_prefetching and not self.attempts.supports_prefetch:  # another broker than the one that it was for
            claim.max_n = claim.slots = max(1, claim.slots)
        wait_ms = limits.CLAIM_WAIT_MS_MAX if claim.slots else 0
        slots = claim.slots if claim.is_prefetching else None
        out.append(m.ClaimTask(claim.rid, self.session, claim.seq, [], claim.max_n, wait_ms, slots))

    def _add_reports(self, out: list[m.Message], now_ms: int, gather_ms: int = 0) -> None:
        session = self.session or self._next_session  # the fence is what counts
        taken = self._reports.take_batches(self._next_rid, now_ms, gather_ms)
        out += [m.TaskResult(rid, session, items) for rid, items in taken]

    def _add_deregister(self, out: list[m.Message]) -> None:
        """When all is answered but what was refused and waits: that goes back with the session."""
        if self._deregister_rid is None and not self._reports.has_in_flight:
            assert self.session is not None
            self._deregister_rid = self._next_rid()
            out.append(m.DeregisterWorker(self._deregister_rid, self.session))

    def _check_liveness(self, out: list[m.Message], now_ms: int) -> None:
        """A broker that is silent is asked, then given up."""
        life = self._silence.poll(now_ms)
        if life is Liveness.DEAD:
            self._drop_connection("broker is not responding", silent_ms=now_ms - self._silence.silent_since_ms)
        elif life is Liveness.NEEDS_PING:
            out.append(m.Ping(self._next_rid()))

    def _handle_goaway(self, now_ms: int) -> None:
        """After GOAWAY: wait a little for what is in flight, but not for a parked claim."""
        assert self._goaway_deadline_ms is not None
        is_waiting = (
            self._reports.has_in_flight
            or self.side_channel.checkpoints.has_in_flight
            or self.side_channel.step_writes.has_in_flight
            or self._register_rid is not None
            or self._deregister_rid is not None
        )
        if not is_waiting or now_ms >= self._goaway_deadline_ms:
            self._drop_connection("broker is shutting down")

    def _drop_connection(self, event: str, **values: Any) -> None:
        self._is_dropped = True
        self._log_event(event, values)

    # ---- sessions ----------------------------------------------------------------------------------

    def _on_register_reply(self, reply: m.RegisterReply) -> None:
        if reply.rid != self._register_rid:
            return
        self.success_count += 1
        self._register_rid = None
        self._logged_rejections.clear()
        self.session = self._next_session
        self._schedule_declarer.on_session_opened()
        self.registration = reply
        self._claim_seq = 0
        self._claim = None
        self.statistics.sessions += 1
        self._log_event("session opened", {"session": self.session.hex(), "lease_ms": reply.lease_ms})

    def on_session_lost(self, session: bytes) -> None:
        """The cluster has ended the session: its leases are gone, another may have its tasks by now."""
        if session != self.session:
            return
        if self.state is WorkerState.CLOSING:  # our own good-bye, seen from the parked claim; or it comes to the same
            self._set_stopped()
            return
        self._log_event("session lost", {"session": session.hex(), "running": len(self.attempts.running)})
        self.session = None
        self._next_session = self._random.bytes(limits.ID_BYTES)
        self._claim = None
        self.attempts.on_all_leases_lost()
        self._drop_lost_outcomes(lambda _fence: True)

    # ---- grants ------------------------------------------------------------------------------------

    def _on_claim_reply(self, reply: m.ClaimReply) -> None:
        self.success_count += 1
        claim = self._claim
        if claim is None or reply.rid != claim.rid:
            self.attempts.release_grants(reply.grants)
            return
        self._claim = None
        grants = reply.grants
        self._was_claim_full = len(grants) >= claim.max_n
        if not grants:
            if claim.slots:
                self._on_empty_claim(claim)
            return
        self._empty_claims = 0
        self.side_channel.grant_index = reply.index
        if self.state is not WorkerState.RUNNING:
            self.attempts.release_grants(grants)
            return
        self.attempts.accept_grants(grants)

    def _on_empty_claim(self, claim: PendingClaim) -> None:
        """Nothing was ready to the end of the wait, or others were faster: then pause, a little longer each time."""
        now_ms = self._clock.monotonic_ms()
        if now_ms - claim.sent_ms >= limits.CLAIM_WAIT_MS_MAX // 2:
            self._empty_claims = 0
            return
        self._empty_claims += 1
        if self._empty_claims > 1:
            pause_ms = min(1 << min(self._empty_claims, 10), EMPTY_CLAIM_BACKOFF_MS_MAX)
            self._claim_after_ms = now_ms + pause_ms // 2 + self._random.below(pause_ms)

    def _on_result_reply(self, reply: m.ResultReply) -> None:
        self.success_count += 1
        items = self._reports.acknowledge(reply.rid)
        answered = self.attempts.forget_lease
        for item, answer in zip(items, reply.items, strict=True):
            if answer.__class__ is list:
                self._discard_stale_outcome(item)
            else:
                answered(item[1])

    def on_heartbeat_reply(self, session: bytes, reply: m.HeartbeatReply) -> None:
        """What the heartbeat's connection brought."""
        if session != self.session:
            return
        if reply.lost:
            self.attempts.on_leases_lost(reply.lost)
            self._drop_lost_outcomes({fence for _id, fence in reply.lost}.__contains__)
        self.attempts.cancel(reply.cancel)
        if reply.drain:
            self.drain()

    # ---- the end -----------------------------------------------------------------------------------

    def drain(self) -> None:
        """No more claims; end when what runs has ended, or after ``drain_ms``."""
        if self.state is not WorkerState.RUNNING:
            return
        now_ms = self._clock.monotonic_ms()
        self.state = WorkerState.DRAINING
        self.side_channel.suspend_after_ms = 0
        self.attempts.release_prefetched(now_ms)
        self._drain_until_ms = now_ms + self._settings.drain_ms
        self._log_event("worker draining", {"running": len(self.attempts.running), "drain_ms": self._settings.drain_ms})

    def _continue_drain(self, now_ms: int) -> None:
        if now_ms >= self._drain_until_ms:
            self._on_drain_timeout()
        elif not self.attempts.running and not len(self._reports):
            self._close_session()

    def _on_drain_timeout(self) -> None:
        """The time to drain is over: handlers are stopped, what they hold goes back with the session."""
        count = self.attempts.stop_all() + len(self._reports)
        if count:
            self._log_event("drain timed out, releasing unfinished tasks", {"tasks": count})
        self._close_session()

    def _close_session(self) -> None:
        if self.session is None:
            self._set_stopped()
        else:
            self.state = WorkerState.CLOSING
            self._drain_until_ms = self._clock.monotonic_ms() + CLOSE_TIMEOUT_MS

    def _set_stopped(self) -> None:
        self.state = WorkerState.STOPPED

    def on_worker_rejected(self, error: TqError) -> None:
        """By all brokers, for something that does not pass by itself."""
        if not self.has_registered:
            self.fail(error)
        elif error.message not in self._logged_rejections:
            self._logged_rejections.add(error.message)
            self._log_event(WORKER_REJECTED_EVENT, {"error": error.message})

    def fail(self, error: TqError) -> None:
        """The worker cannot go on, and another try would not help."""
        self.failure = error
        self._set_stopped()

    def final_messages(self, *, on_new_connection: bool = False) -> list[m.Message]:
        """The last words of a worker that quits at once. elsewhere: they are not for the present connection."""
        is_over = self.state is WorkerState.STOPPED
        self._set_stopped()
        if is_over or self.session is None:
            return []
        if on_new_connection:
            self._reports.on_disconnected()
        elif not self._is_connected or self._is_dropped or self._goaway_deadline_ms is not None:
            return []
        out: list[m.Message] = []
        now_ms = self._clock.monotonic_ms()
        self.attempts.release_prefetched(now_ms)
        self._add_reports(out, now_ms)
        out.append(m.DeregisterWorker(self._next_rid(), self.session))
        return out

    # ---- refusals ----------------------------------------------------------------------------------

    def on_request_failed(self, rid: int | None, error: TqError) -> None:
        """By the broker, or by the encoder before it got there: it costs what the
        request was about, and nothing else."""
        if rid is None:
            self._drop_connection("broker is closing the connection", error=error.message)
            return
        if rid in self._reports:
            item = self._retry_or_drop(self._reports, rid, error)
            if item is not None:
                self._replace_rejected_outcome(item, error)
        elif self._schedule_declarer.on_request_failed(rid, error, self._clock.monotonic_ms()):
            pass
        elif rid in self.side_channel.checkpoints:
            save = self._retry_or_drop(self.side_channel.checkpoints, rid, error)
            if save is not None:
                save.done(error)
        elif rid in self.side_channel.step_writes:
            memory = self._retry_or_drop(self.side_channel.step_writes, rid, error)
            if memory is not None:
                memory.done(error)
        elif rid in self.side_channel.page_requests:
            question = self._retry_or_drop(self.side_channel.page_requests, rid, error)
            if question is not None:
                question.done(error)
        elif rid == self._register_rid:
            self._register_rid = None
            self._back_off(error)
        elif rid == self._deregister_rid:
            self._deregister_rid = None
            self._back_off(error)
        elif self._claim is not None and rid == self._claim.rid:
            self._claim.rid = None
            if isinstance(error, Unsupported) and self._claim.is_prefetching and self.attempts.supports_prefetch:
                self.attempts.supports_prefetch = False  # the leader, behind this broker, is of an older version
            elif isinstance(error, SessionLost):
                assert self.session is not None
                self.on_session_lost(self.session)
            else:
                self._back_off(error)

    def _back_off(self, error: TqError) -> None:
        """Wait, and look for the leader."""
        wait_ms = self._backoff_ms(error)
        self._backoff_until_ms = self._clock.monotonic_ms() + wait_ms
        if is_permanent_rejection(error):
            self.on_worker_rejected(error)
            return
        event = INTERNAL_ERROR_EVENT if isinstance(error, InternalError) else "broker asked to retry later"
        self._log_event(event, {"error": error.message, "wait_ms": wait_ms})
        if isinstance(error, NotLeader):
            self.leader_hint = error.leader
            self._drop_connection("looking for the leader", leader=error.leader)

    def _backoff_ms(self, error: TqError) -> int:
        """Before the same is asked again: about as long as the broker says."""
        least_ms = (
            REJECTED_BACKOFF_MS
            if is_permanent_rejection(error)
            else INTERNAL_ERROR_BACKOFF_MS
            if isinstance(error, InternalError)
            else BACKOFF_MS_MIN
        )
        wait_ms = max(round((error.retry_after or 0) * 1000), least_ms)
        return wait_ms // 2 + self._random.below(wait_ms)

    def _retry_or_drop(self, outbox: RetransmitQueue[T], rid: int, error: TqError) -> T | None:
        """What was refused. The one item that is refused for good, if it is found."""
        is_fault, is_full = isinstance(error, InternalError), isinstance(error, DiskFull)
        if (error.retryable and not is_full) or isinstance(error, (Unauthenticated, PermissionDenied)):
            # It is not about what was sent.
            outbox.requeue(rid)
            self._back_off(error)
            return None
        if is_fault or is_full:
            self._log_event(UPDATE_RETRY_EVENT, {"error": error.message})
        tries = INTERNAL_ERRORS_MAX if is_fault else math.inf if is_full else 1
        return outbox.on_rejected(rid, self._clock.monotonic_ms(), self._backoff_ms(error), tries)

    def _replace_rejected_outcome(self, item: OutcomeItem, error: TqError) -> None:
        id, fence, outcome, body = item
        said = replace_rejected_outcome(outcome, body, error)
        values = {"id": id.hex(), "fence": fence, "error": error.message}
        if said is None:
            self._log_event(UNREPORTABLE_EVENT, values)
            self.attempts.forget_lease(fence)
        else:
            self._log_event("broker rejected an outcome", values)
            self._reports.add([id, fence, *said])
            job = self.attempts.leased.get(fence)
            if job is not None and outcome != FAIL:  # a rejected failure has been reported already
                self.attempts.notify_failed(job, said[1])

    def _drop_lost_outcomes(self, is_lost: Callable[[int], bool]) -> None:
        """Outcomes that waited for room until their leases were lost."""
        for item in self._reports.drop_rejected(lambda item: is_lost(item[1])):
            self._discard_stale_outcome(item)

    def _discard_stale_outcome(self, item: OutcomeItem) -> None:
        self.attempts.forget_lease(item[1])
        self.statistics.stale += 1
        self._log_event("outcome discarded because the lease was lost", {"id": item[0].hex(), "fence": item[1]})

    def _log_event(self, event: str, values: dict[str, Any]) -> None:
        self.log_events.append((event, values))

    # ---- looking -----------------------------------------------------------------------------------

    def stats(self) -> Statistics:
        statistics = self.statistics
        running = self.attempts.running
        statistics.running = len(running)
        statistics.stuck = sum(1 for job in running.values() if job.is_abandoned)
        statistics.unreported = len(self._reports)
        return statistics


def is_permanent_rejection(error: TqError) -> bool:
    """Until somebody mends something."""
    return not error.retryable and not isinstance(error, InternalError)
