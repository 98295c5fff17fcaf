"""The jobs of a worker: what was granted, what runs, what is to stop, and what becomes of it. The core's other half.

Theory. The core speaks with the broker; here stands what the talk is about. A grant becomes a Job, which is *running*
while its handler is (it takes a slot) and *held* while its lease is ours (heartbeats renew it). Both begin together,
and may end in either order: a handler that does not stop runs on without a lease, and an outcome waits for its answer
when the handler is over. Orders to the executors are left in lists, which the shell empties.

Rules
- A slot is taken from the beginning to the end of the handler, also while a handler that was told to stop does not.
- What is granted beyond the slots is at hand (``prefetch.py``): held, and begun as soon as another job ends. Nothing of
  it has run, so it can be given back or cancelled at once.
- A lease is ours until the broker answered the outcome, or says it is lost.
- A time-out or a deadline is the broker's to decide, and it does so at the same moment. The worker stops the
  handler and then says nothing: its word would come second, and be refused as stale.
- A handler is told to stop once. After its grace a process is killed; what else runs on keeps its slot.
- A child process that ended is said by silence: nobody renews its lease, and the broker counts a crash of this attempt
  alone. It takes a lease to be counted. Saying it at once would be a new outcome of the protocol; those that there are
  would be wrong: a release is not counted at all, so that a task which kills its process would do so for ever, and a
  failure uses up an attempt, where the contract promises that a crash does not.

Jobs are plain objects with slots and grants are taken apart by position: this is the path of each task.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any, Final

import attrs

from tq.errors import TqError
from tq.model.enums import CANCELLED, COMPLETE, FAIL, RELEASE, SNOOZE, UNSTARTED, WAIT
from tq.model.task_spec import Spec, parse_each
from tq.protocol.outcomes import AttemptOutcome, OutcomeItem, build_failure, split_log
from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt, StopReason
from tq.worker.attempts.failure import PAST_DEADLINE, TIMED_OUT, Failure, FailureCallback
from tq.worker.attempts.inputs import Inputs
from tq.worker.attempts.last_log_lines import SEND_EARLY_MS, LastLinesSender
from tq.worker.attempts.outcomes import CRASHED, MISMATCHED, STOPPED
from tq.worker.attempts.prefetch import HOLD_MS_MAX, PrefetchQueue
from tq.worker.context import Channel, Context, is_last_attempt
from tq.worker.handlers import Handlers
from tq.worker.session.retransmit import RetransmitQueue

STOP_GRACE_MS: Final = 2_000  # for a handler whose task is over anyhow, before its process is killed
MISMATCH_TIMEOUT_MS: Final = 300_000  # for which a task waits for a worker with the right version of the code
MISMATCH_SNOOZE_MS_MIN: Final = 1_000  # between two tries
MISMATCHES_MAX: Final = 10_000
GRACE_TIMER: Final = 0  # kinds of timers
TIMEOUT_TIMER: Final = 1
DEADLINE_TIMER: Final = 2
SUSPEND_TIMER: Final = 3
LAST_LINES_TIMER: Final = 4
SUSPEND_GRACE_MS: Final = 10_000  # for a function that is put aside, to end by itself
RECORDED_BY_BROKER: Final = (
    StopReason.TIMEOUT,
    StopReason.DEADLINE,
    StopReason.LOST,
)  # the broker records these ends without the worker

LogEvent = Callable[[str, dict[str, Any]], None]
"""Have something logged: the event, and its values."""


@attrs.define
class Statistics:
    """Counts since the start, and what is now."""

    claimed: int = 0
    completed: int = 0
    failed: int = 0
    stopped: int = 0
    stale: int = 0
    sessions: int = 0
    connections: int = 0
    running: int = 0
    stuck: int = 0
    unreported: int = 0


class AttemptTracker:
    """See the theory above. Outcomes go to ``reports``."""

    def __init__(
        self,
        handlers: Handlers,
        clock: Clock,
        reports: RetransmitQueue[OutcomeItem],
        statistics: Statistics,
        note: LogEvent,
        slots: int,
        ahead: PrefetchQueue,
        channel: Channel | None = None,
    ) -> None:
        self.leased: dict[
            int, RunningAttempt
        ] = {}  # by fence; read by the heartbeat's thread too, which copies it first
        self.running: dict[int, RunningAttempt] = {}  # by fence: those that take a slot
        self.to_start: list[RunningAttempt] = []
        self.to_stop: list[RunningAttempt] = []
        self.to_kill: list[RunningAttempt] = []
        self.last_lines = LastLinesSender()
        self.on_failure: FailureCallback | None = None
        self._handlers = handlers
        self._clock = clock
        self._reports = reports
        self._statistics = statistics
        self._log_event = note
        self._slots = slots
        self.supports_prefetch = False  # the broker takes claims ahead, and knows UNSTARTED
        self._prefetch = ahead
        self._channel = channel
        self._idle_since_ms = 0  # if nothing runs
        self._mismatched_since_ms: dict[
            bytes, int
        ] = {}  # tasks for another version of the code, and since when that is known
        self._timers: list[tuple[int, int, int]] = []  # (when, fence, kind); may name jobs that are over
        self._log_offset_ms = 0  # log time less our monotonic clock
        self._wall_offset_ms = 0

    # ---- time --------------------------------------------------------------------------------------

    def set_log_time(self, log_ms: int) -> None:
        """What the cluster's clock says now."""
        now_ms = self._clock.monotonic_ms()
        self._log_offset_ms = log_ms - now_ms
        self._wall_offset_ms = self._clock.wall_ms() - now_ms

    @property
    def wake_ms(self) -> int | None:
        """When ``fire`` must be called at the latest (monotonic), or None."""
        ahead_ms = self._prefetch.wake_ms
        if not self._timers:
            return ahead_ms
        timer_ms = self._timers[0][0]
        return timer_ms if ahead_ms is None or timer_ms < ahead_ms else ahead_ms

    def fire_timers(self, now_ms: int) -> None:
        self.release_prefetched(now_ms - HOLD_MS_MAX)
        timers = self._timers
        while timers and timers[0][0] <= now_ms:
            _when, fence, kind = heapq.heappop(timers)
            job = self.running.get(fence)
            if job is None:
                continue
            if kind == GRACE_TIMER:
                self._on_grace_expired(job)
            elif kind == SUSPEND_TIMER:
                self._stop_suspended(job, now_ms)
            elif kind == LAST_LINES_TIMER:
                self.last_lines.enqueue(job)
            elif job.stop_reason is None:
                self._stop(job, StopReason.DEADLINE if kind == DEADLINE_TIMER else StopReason.TIMEOUT, STOP_GRACE_MS)

    def on_suspended(self, context: Context) -> None:
        heapq.heappush(self._timers, (self._clock.monotonic_ms() + SUSPEND_GRACE_MS, context.fence, SUSPEND_TIMER))

    def _stop_suspended(self, job: RunningAttempt, now_ms: int) -> None:
        """It waits, and something of it still goes on. One that does not stop keeps its lease: it loses nothing."""
        memory = job.context.memory
        if job.stop_reason is not None or memory is None:
            return
        if memory.prepare_to_stop():
            self._stop(job, StopReason.SUSPENDED, None)
        else:
            heapq.heappush(self._timers, (now_ms + SUSPEND_GRACE_MS, job.fence, SUSPEND_TIMER))

    def _schedule_time_limit(self, job: RunningAttempt, timeout_ms: int | None, deadline_ms: int | None) -> None:
        now_ms = self._clock.monotonic_ms()
        ends = []
        if timeout_ms is not None:
            ends.append((now_ms + timeout_ms, job.fence, TIMEOUT_TIMER))
        if deadline_ms is not None:
            ends.append((deadline_ms - self._log_offset_ms, job.fence, DEADLINE_TIMER))
        timers = self._timers
        if len(timers) > 4 * len(self.running) + 1_000:
            timers[:] = [timer for timer in timers if timer[1] in self.running]
            heapq.heapify(timers)
        end = min(ends)
        heapq.heappush(timers, end)
        if self.last_lines.is_supported:
            heapq.heappush(timers, (end[0] - min(SEND_EARLY_MS, (end[0] - now_ms) // 4), job.fence, LAST_LINES_TIMER))

    # ---- grants ------------------------------------------------------------------------------------

    def accept_grants(self, grants: list[Any]) -> None:
        """Begin what was granted."""
        self._statistics.claimed += len(grants)
        held, running, start = self.leased, self.running, self.to_start.append
        now_ms = self._clock.monotonic_ms()
        if not running:
            self._prefetch.record_idle(self._idle_since_ms, now_ms)
        for spec, grant in zip(parse_each([grant[0] for grant in grants]), grants, strict=True):
            fence = grant[3]
            if fence in held:
                continue
            job = self._create_attempt(spec, grant)
            if job is None:
                continue
            held[fence] = job
            timeout_ms, deadline_ms = grant[5], grant[6]
            job.timeout_ms = timeout_ms
            if len(running) < self._slots:
                job.started_ms = now_ms
                running[fence] = job
                start(job)
            else:
                assert spec.__class__ is Spec
                self._prefetch.add(job, spec.priority, now_ms)
            if timeout_ms is not None or deadline_ms is not None:
                self._schedule_time_limit(job, timeout_ms, deadline_ms)

    def release_grants(self, grants: list[Any]) -> None:
        """Release what was granted and is not wanted."""
        for spec, grant in zip(parse_each([grant[0] for grant in grants]), grants, strict=True):
            job = self._create_attempt(spec, grant)
            if job is not None:
                self._reports.add([job.id, job.fence, RELEASE, None])

    def release_prefetched(self, before_ms: int) -> None:
        """What was at hand by then and has not begun."""
        for job in self._prefetch.remove_older(before_ms):
            self._report_unstarted(job, UNSTARTED)

    def take_prefetched(self, before_ms: int) -> list[OutcomeItem]:
        """The same for another thread, while the loop is held: the outcomes to report, which become ``answered``."""
        taken = self._prefetch.remove_older(before_ms)
        for job in taken:
            job.is_finished = True
        return [[job.id, job.fence, UNSTARTED, None] for job in taken]

    def _report_unstarted(self, job: RunningAttempt, outcome: int) -> None:
        job.is_finished = True
        self._reports.add([job.id, job.fence, outcome, None])

    def _create_attempt(self, spec: Spec | TqError, grant: list[Any]) -> RunningAttempt | None:
        """grant: spec, attempt, crashes, fence, lease, time-out, deadline, and if
        there is one a checkpoint; inputs; and what it remembers."""
        _raw, attempt, crashes, fence, _lease_ms, _timeout_ms, deadline_ms, *kept = grant
        if spec.__class__ is not Spec:
            # Of a later version than ours. Without its id nothing can be said of it: its lease runs out, and another
            # worker may know it.
            assert isinstance(spec, TqError)
            self._log_event("task needs a newer version of tq", {"fence": fence, "error": spec.message})
            return None
        handler = self._handlers.get(spec.type)
        if handler is None:
            # The session names its types, so this is the broker's slip; another worker may have the type.
            self._log_event("task of an unregistered type released", {"type": spec.type, "id": spec.id.hex()})
            self._reports.add([spec.id, fence, RELEASE, None])
            return None
        deadline = None
        if deadline_ms is not None:
            deadline = (deadline_ms - self._log_offset_ms + self._wall_offset_ms) / 1000
        context = Context(
            spec.id, spec.type, spec.queue, attempt, crashes, fence, deadline, dict(spec.headers),
            kept[0] if kept else None, self._channel, spec.content_type, Inputs(kept[1]) if len(kept) > 1 and kept[1] is not None else None,
            spec.order_key, spec.retry.attempts_max, handler.gives_up, kept[2] if len(kept) > 2 else None,
        )  # fmt: skip
        return RunningAttempt(spec.id, fence, spec.payload, handler, context)

    # ---- the ends of handlers ----------------------------------------------------------------------

    def take_successor(self, job: RunningAttempt) -> RunningAttempt | None:
        """See ``Follow``: from any thread."""
        following = job.successor = self._prefetch.pop()
        if following is not None:
            following.started_ms = self._clock.monotonic_ms()
        return following

    def on_finished(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        """The handler is over and its slot is free."""
        fence = job.fence
        del self.running[fence]
        job.is_finished = True
        now_ms = self._clock.monotonic_ms()
        self._prefetch.record_finished(now_ms - job.started_ms)
        following = job.successor or self.take_successor(job)
        if following is not None:
            self.running[following.fence] = following
            if not following.is_started_by_executor:
                self.to_start.append(following)
        elif not self.running:
            self._idle_since_ms = now_ms
        if said[0] == MISMATCHED:
            said = self._postpone_mismatch(job, said[1])
        outcome = said[0]
        if job.stop_reason is not None:
            self._notify_if_overdue(job)
        if outcome == CRASHED or job.stop_reason in RECORDED_BY_BROKER:
            self.last_lines.enqueue(job)
        if job.is_abandoned:
            self._statistics.stopped += 1
            return
        if outcome == COMPLETE:
            self._statistics.completed += 1
        elif outcome == STOPPED:
            self._statistics.stopped += 1
            memory = job.context.memory
            if job.stop_reason is StopReason.CANCEL:
                left = said[1] or (None if memory is None else memory.waits.children_to_cancel())
                said = (WAIT, left) if left else (CANCELLED, None)
            elif job.stop_reason is StopReason.SUSPENDED and memory is not None:
                said = (WAIT, memory.waits.suspension)
            elif job.stop_reason is StopReason.QUIT:
                said = (RELEASE, None)
            elif job.stop_reason is None:
                said = build_failure(
                    "tq.verdicts.Stopped", "the handler raised Stopped, but the worker had not asked it to stop", ""
                )
                self.notify_failed(job, said[1])
            else:  # the broker knows
                self.leased.pop(fence, None)
                return
        elif outcome == UNSTARTED and not self.supports_prefetch:
            said = (RELEASE, None)
        elif outcome == CRASHED:
            # Nobody renews its lease from here on: the broker will count a crash, of this attempt alone.
            self._statistics.failed += 1
            self.leased.pop(fence, None)
            values = {"id": job.context.id, "type": job.context.type, "error": said[1][1]}
            self._log_event("task process crashed", values)
            self._notify(job, said[1][0], said[1][1], will_retry=None)
            return
        elif outcome == FAIL:
            self._statistics.failed += 1
            context, error = job.context, said[1][0]
            values = {"id": context.id, "type": context.type, "attempt": context.attempt}
            values["error"] = f"{error[0]}: {error[1][:200]}"
            _lines, trace = split_log(error[2])  # they stand in the log already
            if trace:
                values["exception"] = trace.rstrip()  # structlog's name for a traceback
            self._log_event("attempt failed", values)
            if job.stop_reason is None:
                self.notify_failed(job, said[1])
        self._reports.add([job.id, fence, said[0], said[1]])

    def notify_failed(self, job: RunningAttempt, body: Any) -> None:
        """Pass the body of a FAIL outcome to ``on_failure``."""
        error, is_permanent = body[:2]
        self._notify(job, error[0], error[1], will_retry=not (is_permanent or is_last_attempt(job.context)))

    def _notify_if_overdue(self, job: RunningAttempt) -> None:
        if job.stop_reason is StopReason.TIMEOUT:
            message = f"the attempt exceeded its timeout of {(job.timeout_ms or 0) / 1000:g} s"
            self._notify(job, TIMED_OUT, message, will_retry=not is_last_attempt(job.context))
        elif job.stop_reason is StopReason.DEADLINE:
            self._notify(job, PAST_DEADLINE, "the task's deadline passed while it was running", will_retry=False)

    def _notify(self, job: RunningAttempt, type_: str, message: str, *, will_retry: bool | None) -> None:
        if self.on_failure is not None:
            duration_ms = self._clock.monotonic_ms() - job.started_ms
            self.on_failure(Failure(job.context, job.payload, type_, message, will_retry, duration_ms))

    def _postpone_mismatch(self, job: RunningAttempt, failure: Any) -> AttemptOutcome:
        """A task that does not fit this version of its function waits for a worker that has the right one, as in a
        rolling deployment, and fails if none comes."""
        now_ms = self._clock.monotonic_ms()
        waits_ms = now_ms - self._mismatched_since_ms.setdefault(job.id, now_ms)
        if waits_ms >= MISMATCH_TIMEOUT_MS:
            del self._mismatched_since_ms[job.id]
            return (FAIL, failure)
        if not waits_ms:
            values = {"id": job.context.id, "type": job.context.type, "reason": failure[0][1][:200]}
            self._log_event("task released for a worker with another version of the app", values)
            if len(self._mismatched_since_ms) > MISMATCHES_MAX:
                del self._mismatched_since_ms[next(iter(self._mismatched_since_ms))]
        return (SNOOZE, max(MISMATCH_SNOOZE_MS_MIN, waits_ms // 4))

    def forget_lease(self, fence: int) -> None:
        """Its outcome is known to the broker, or will never be: the lease is no longer ours."""
        self.leased.pop(fence, None)

    # ---- stopping handlers -------------------------------------------------------------------------

    def cancel(self, tasks: list[list[Any]]) -> None:
        """``[id, fence, grace_ms]`` each, as the broker says it."""
        for _id, fence, grace_ms in tasks:
            job = self.leased.get(fence)
            if job is None or job.is_finished or job.stop_reason is not None:
                continue
            if self._prefetch.remove(fence) is not None:
                self._report_unstarted(job, CANCELLED)
            else:
                self._stop(job, StopReason.CANCEL, grace_ms)

    def on_leases_lost(self, tasks: list[list[Any]]) -> None:
        """``[id, fence]`` each: their leases are not ours any more."""
        for _id, fence in tasks:
            job = self.leased.get(fence)
            if job is not None and not job.is_finished:
                self._on_lease_lost(job)

    def on_all_leases_lost(self) -> None:
        for job in list(self.leased.values()):
            self._on_lease_lost(job)

    def stop_all(self) -> int:
        """Stop and kill all that runs; what is held goes back with the session. How many those are."""
        for job in self.running.values():
            if job.stop_reason is None:
                self._stop(job, StopReason.QUIT, STOP_GRACE_MS)
            self.to_kill.append(job)
        return len(self.running)

    def _on_lease_lost(self, job: RunningAttempt) -> None:
        self.leased.pop(job.fence, None)
        job.is_abandoned = True
        if not job.is_finished and self._prefetch.remove(job.fence) is None:
            self._stop(job, StopReason.LOST, STOP_GRACE_MS)

    def _stop(self, job: RunningAttempt, why: StopReason, grace_ms: int | None) -> None:
        """Tell the handler to end. It is told once. grace_ms: None: it may take as long as it likes."""
        context = job.context
        context.cancel(lost=why is StopReason.LOST)
        if job.stop_reason is None:
            job.stop_reason = why
            self.to_stop.append(job)
            if why in RECORDED_BY_BROKER:
                self.last_lines.enqueue(job)
            if grace_ms is not None:
                heapq.heappush(self._timers, (self._clock.monotonic_ms() + grace_ms, job.fence, GRACE_TIMER))
            self._log_event("stopping handler", {"id": context.id, "type": context.type, "reason": why.value})

    def _on_grace_expired(self, job: RunningAttempt) -> None:
        """It was told to stop, and its grace is over: a process is killed, what
        else runs keeps its slot until it ends."""
        self.to_kill.append(job)
        if job.handler.executor == "process":
            return
        self.leased.pop(job.fence, None)
        job.is_abandoned = True
        values = {"id": job.context.id, "type": job.context.type, "executor": job.handler.executor}
        self._log_event("handler did not stop and still occupies its slot", values)
        self._notify_if_overdue(job)
