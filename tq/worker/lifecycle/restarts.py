"""Applies the restart policy (``restart_policy.py``) to a running worker."""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from tq.attempt.interrupt import interrupt_count
from tq.attempt.logger import get_log
from tq.model.enums import FAIL
from tq.protocol.outcomes import AttemptOutcome
from tq.system import Clock
from tq.worker.attempts.attempt import FinishCallback, RunningAttempt
from tq.worker.attempts.stuck import StuckSlotDetector
from tq.worker.core import WorkerCore, WorkerState
from tq.worker.lifecycle import restart_policy as policy
from tq.worker.lifecycle.blocked_threads import BlockedThread, BlockedThreadDetector, format_stacks
from tq.worker.lifecycle.restart_policy import Retirement, Step
from tq.worker.lifecycle.roster import Roster, Status
from tq.worker.lifecycle.watchdog import WatchedLoop, find_turn, run_with_time_limit

BACKLOG_POLL_MS: Final = 5_000
DAMAGE_REASON: Final = "tasks are blocked on a lock or pool that an interrupted task may have broken"
DAMAGE_HINT: Final = 'run tasks that can time out or be cancelled with executor="process"'
MEMORY_HINT: Final = "it claims nothing until its tasks finish. If they need this much memory, raise --max-memory-mb"


class Controls(Protocol):
    """The operations of ``Worker`` that restarts need."""

    @property
    def is_restarting(self) -> bool: ...
    def restart(self, reason: str) -> None: ...
    def restart_now(self, reason: str, *, culprit_id: str | None = None) -> None: ...
    def shut_down(self) -> None: ...
    def has_queued_tasks(self) -> bool: ...
    def wake(self) -> None: ...


class Restarts:
    """Watches a worker from the watchdog thread (``poll``), and acts on the worker's event loop."""

    def __init__(
        self,
        worker: Controls,
        core: WorkerCore,
        roster: Roster,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        *,
        has_async_code: bool,
    ) -> None:
        self.is_out_of_memory = False  # Whether the memory limit has left the worker without a process that claims.
        self._worker = worker
        self._core = core
        self._roster = roster
        self._clock = clock
        self._call_soon = call_soon
        self._log = get_log()
        self._stuck_slots = StuckSlotDetector(clock)
        self._detector = BlockedThreadDetector(clock, has_async_code=has_async_code)
        self._retirement: Retirement | None = None
        self._is_damage_suspected = False
        self._blocked_failures = 0
        self._is_advance_scheduled = False
        self._replacement_failed = False
        self._backlog_poll_ms = clock.monotonic_ms()
        if not roster.is_alone:
            core.attempts.slots = 0  # Until the other processes can see that this one is serving.

    # ---- the watchdog thread --------------------------------------------------------------------------

    def poll(self, loops: list[WatchedLoop]) -> None:
        """Look for reasons to restart. The first of ``loops`` is the worker's own."""
        running = list(self._core.attempts.running.values())
        if self._stuck_slots.poll(running, self._core.attempts.slots) >= policy.STUCK_MS and self._retirement is None:
            self._call_soon(partial(self.retire, "no slot is free, and some handlers did not stop"))
        if self._retirement is None and (problem := self._core.attempts.overruns.find_problem()):
            self._call_soon(partial(self.retire, problem))
        self._detector.poll(running, interrupt_count())
        self._check_damage()
        for loop in loops:
            self._check_loop(loop, running, is_own=loop is loops[0])
        has_work = self._retirement is not None or self._worker.is_restarting or not self._roster.is_alone
        if has_work and not self._is_advance_scheduled:
            self._is_advance_scheduled = True
            self._call_soon(self._advance)

    def _check_damage(self) -> None:
        blocked = self._detector.blocked
        longest_ms = max((thread.blocked_ms for thread in blocked), default=0)
        if not self._is_damage_suspected and policy.suspects_damage(longest_ms, self._blocked_failures):
            self._is_damage_suspected = True
            # If the waits have ended with errors, their tracebacks are already in the log.
            stacks = {"exception": format_stacks(thread.id for thread in blocked)} if blocked else {}
            event = "threads are blocked after an interrupt"
            run_with_time_limit(lambda: self._log.error(event, hint=DAMAGE_HINT, **stacks))
            self._call_soon(partial(self.retire, DAMAGE_REASON))

    def _check_loop(self, loop: WatchedLoop, running: list[RunningAttempt], *, is_own: bool) -> None:
        """Restart immediately if the loop is blocked, and may not stay so."""
        if not loop.stalled_ms:
            loop.is_tolerated = False
            return
        turn = find_turn(loop.thread_id)
        if turn != loop.turn:  # The loop has moved on since it was measured.
            return
        context = turn.context
        blocker = next((attempt for attempt in running if attempt.context is context), None)
        is_overdue = 0 < self._core.settings.blocked_ms_max <= loop.stalled_ms
        for thread in self._detector.blocked:
            if thread.id == loop.thread_id and self._should_return(thread, blocker, is_failing=is_overdue):
                if blocker is not None:
                    self._roster.record_return(blocker.id)
                self._worker.restart_now(DAMAGE_REASON)
                return
        dependents = [attempt for attempt in running if is_own or attempt.handler.executor == loop.name]
        loop.is_tolerated = (
            blocker is not None
            and policy.may_block_loop(blocker, dependents, self._clock.monotonic_ms())
            and not (is_own and is_overdue and self._delays_queued_tasks(running))
        )
        if is_overdue and not loop.is_tolerated and loop.is_pinged:
            reason = f"{loop.describe_blocking()}, which exceeds the limit set by --max-blocked"
            self._worker.restart_now(reason, culprit_id=None if context is None else context.id)

    def _delays_queued_tasks(self, running: list[RunningAttempt]) -> bool:
        """Return whether the worker would start another task if its own loop could claim one."""
        now_ms = self._clock.monotonic_ms()
        if len(running) >= self._core.attempts.slots or now_ms < self._backlog_poll_ms:
            return False
        self._backlog_poll_ms = now_ms + BACKLOG_POLL_MS
        return self._core.state is WorkerState.RUNNING and self._worker.has_queued_tasks()

    def _should_return(self, thread: BlockedThread, attempt: RunningAttempt | None, *, is_failing: bool) -> bool:
        is_hopeless, count = thread.is_deadlocked or is_failing, 0
        if attempt is not None:
            is_hopeless |= policy.is_about_to_time_out(attempt, self._clock.monotonic_ms())
            count = self._roster.count_returns(attempt.id)
        return policy.should_return(thread.blocked_ms, count, is_hopeless=is_hopeless)

    # ---- the event loop -------------------------------------------------------------------------------

    def retire(self, reason: str, *, is_unfit: bool = False) -> None:
        """Stop claiming, and restart as soon as that interrupts no task."""
        if self._retirement is None:
            settings, now_ms = self._core.settings, self._clock.monotonic_ms()
            self._retirement = Retirement(
                reason, settings.drain_ms, now_ms, allows_replacement=settings.allows_replacement
            )
        self._retirement.is_unfit |= is_unfit
        self._advance()

    def watch_failures(self, report: FinishCallback) -> FinishCallback:
        """Wrap ``report``, so that a blocked wait that ends with its own timeout does not use an attempt."""

        def on_finished(attempt: RunningAttempt, outcome: AttemptOutcome) -> None:
            for thread in self._detector.blocked:
                if outcome.kind == FAIL and attempt in thread.attempts:
                    if thread.can_time_out:  # Otherwise the wait has not caused this failure.
                        self._blocked_failures += 1
                    self._return_if_due(thread, attempt, is_failing=True)
            report(attempt, outcome)

        return on_finished

    def _return_if_due(self, thread: BlockedThread, attempt: RunningAttempt, *, is_failing: bool = False) -> None:
        is_active = attempt.stop_reason is None and not attempt.is_finished
        if is_active and self._should_return(thread, attempt, is_failing=is_failing):
            self._log.warning("blocked task returned to its queue", id=attempt.context.id, type=attempt.context.type)
            self._roster.record_return(attempt.id)
            self._core.attempts.release_running(attempt)

    def _advance(self) -> None:
        """Take the next step toward a restart, and coordinate with the worker's other processes."""
        self._is_advance_scheduled = False
        core, roster = self._core, self._roster
        for thread in self._detector.blocked:
            for attempt in thread.attempts:
                self._return_if_due(thread, attempt)
        exited = roster.reap()
        if Status.STOPPING in exited or roster.has_other(Status.STOPPING):
            self._worker.shut_down()
        elif Status.STARTING in exited:
            self._on_replacement_failed("it exited during startup")
        busy_slots = len(core.attempts.list_active())
        if self._worker.is_restarting and core.attempts.running and not busy_slots:
            core.end_drain()
        status = self._take_step()
        roster.publish(status, busy_slots)
        if status is Status.SERVING:
            core.attempts.slots = roster.available_slots(core.settings.concurrency)
        elif roster.needs_replacement(core.settings.concurrency):
            try:
                roster.start_replacement()
            except OSError as error:
                self._on_replacement_failed(str(error))
        elif status is Status.STARTING and roster.is_alone:
            core.attempts.slots = core.settings.concurrency
        self._worker.wake()

    def _on_replacement_failed(self, error: str) -> None:
        self._log.error("replacement process could not start", error=error)
        self._replacement_failed = self._retirement is not None

    def _take_step(self) -> Status:
        """Pause or resume claims, or restart, as the policy decides. Return the status to publish."""
        core, now_ms = self._core, self._clock.monotonic_ms()
        if core.state is not WorkerState.RUNNING:
            return Status.PAUSED if self._worker.is_restarting or core.failure else Status.STOPPING
        if self._retirement is None and self._roster.is_replacement and self._roster.has_other(Status.SERVING):
            self._retirement = Retirement("the original process has restarted", 0, now_ms)
        if self._retirement is None:
            return Status.SERVING if core.statistics.sessions else Status.STARTING
        running, reason = core.attempts.running.values(), self._retirement.reason
        step = self._retirement.next_step(running, now_ms, replacement_failed=self._replacement_failed)
        self._replacement_failed = False
        if step is Step.WAIT and not self.is_out_of_memory:
            self._log.warning("worker is above its memory limit and has no replacement", hint=MEMORY_HINT)
        self.is_out_of_memory = step is Step.WAIT
        if step is Step.RESTART:
            self._worker.restart(reason)
        elif core.claimer.is_paused == (step is Step.CLAIM):
            core.claimer.is_paused = step is not Step.CLAIM
            core.attempts.release_prefetched(now_ms)
            event = "claims paused for a restart" if core.claimer.is_paused else "restart postponed for long tasks"
            self._log.info(event, reason=reason, types=sorted({attempt.handler.type for attempt in running}))
        return {Step.CLAIM: Status.SERVING, Step.REPLACE: Status.RETIRED}.get(step, Status.PAUSED)
