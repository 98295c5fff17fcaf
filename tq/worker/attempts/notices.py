"""Notices about attempts whose end the broker records itself: timeouts, missed deadlines and crashes.

No outcome carries these facts, so each is sent in a PROGRESS request.

- An attempt's last log lines are diagnostics, and are sent once.
- The crash of a child process is reported until the broker acknowledges it, but only after the attempt's own writes,
  which the report would make stale. Another notice is sent immediately, and makes a timeout that comes first count as a
  crash. The leader keeps that notice only in memory, so it is repeated after each heartbeat until the timeout.
- An *overrun* is a handler that outlives its attempt. The broker keeps its keys and limits until it has ended.
  Heartbeats list the overruns, and the end of each is reported immediately. A handler counts as running while a thread
  that it has awaited is still running, as with ``asyncio.to_thread``.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from tq import limits
from tq.attempt.outcomes import GROUP_SIGNALLED
from tq.attempt.state import AttemptState
from tq.durable import open_steps
from tq.limits import SESSION_TASKS_MAX
from tq.model.views import AttemptError
from tq.protocol import messages as m
from tq.protocol.outcomes import attach_log
from tq.system import Clock
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.session.retransmit import RetransmitQueue

SEND_EARLY_MS: Final = 250
"""The lines are also sent this long before a timeout, so that a caller who is waiting for the task receives them."""


class LastLinesSender:
    def __init__(self) -> None:
        self.hurry_stored_log: Callable[[AttemptState], None] = lambda _context: None
        # The unsent ``[task ID, fencing token, lines]`` items, by fencing token.
        self._pending: dict[int, list[Any]] = {}

    def enqueue(self, attempt: RunningAttempt) -> None:
        """Queue an attempt's last log lines, unless they were already sent, and send its stored log now.

        If the attempt times out or its worker crashes, the broker attaches these lines to the error that it records.
        """
        self.hurry_stored_log(attempt.context)
        lines = attempt.last_lines()
        if lines and lines != attempt.sent_lines:
            attempt.sent_lines = lines
            # Log lines are stored as the tail of an error's traceback. Format them that way, using an empty error.
            formatted_lines = attach_log(AttemptError(), lines).traceback
            self._pending[attempt.fence] = [attempt.id, attempt.fence, formatted_lines]

    def take_messages(self, next_rid: Callable[[], int], session: bytes) -> list[m.Message]:
        """Empty the queue of log lines, and return the PROGRESS requests that carry them to the broker."""
        if not self._pending:
            return []
        items, self._pending = list(self._pending.values()), {}
        size = m.LAST_LINES_ITEMS_MAX
        # The empty list is the request's progress reports. These requests carry only log lines.
        return [
            m.Progress(next_rid(), session, [], items[start : start + size]) for start in range(0, len(items), size)
        ]


# ---- crashes -----------------------------------------------------------------------------------------


class _Notice(NamedTuple):
    id: bytes
    fence: int
    timeout_at_ms: int  # In monotonic time.


class CrashNotices:
    """Collects the crashed attempts, and lists them in PROGRESS requests.

    Attributes:
        unreported: The crashes that wait for their attempts' writes, each with the description of its exit.
        reports: The ``[task ID, fence, description]`` items that the broker has not acknowledged.
    """

    def __init__(self, has_writes: Callable[[AttemptState], bool]) -> None:
        self.unreported: list[tuple[RunningAttempt, str]] = []
        self.reports: RetransmitQueue[list[Any]] = RetransmitQueue(lambda item: len(item[-1]), m.LAST_LINES_ITEMS_MAX)
        self._has_writes = has_writes
        self._notices: deque[_Notice] = deque(maxlen=SESSION_TASKS_MAX)
        self._is_due = False

    def on_crashed(self, attempt: RunningAttempt, error: AttemptError) -> None:
        if attempt.stop_reason is not None:
            return
        # Otherwise, closing the session returns the task without counting a crash.
        if not attempt.context.draining or error.type == GROUP_SIGNALLED:
            self.unreported.append((attempt, error.message))
        if attempt.timeout_ms:
            self._notices.append(_Notice(attempt.id, attempt.fence, attempt.started_ms + attempt.timeout_ms))
            self._is_due = True

    def on_heartbeat_reply(self) -> None:
        self._is_due |= bool(self._notices)

    def before_time_limit(self) -> None:
        """Send even an empty list. A new leader assumes that a worker has crashed until the worker contacts it."""
        self._is_due = True

    def take_messages(self, next_rid: Callable[[], int], session: bytes, now_ms: int) -> list[m.Message]:
        """Return the requests that are due."""
        messages = self._take_notices(next_rid, session, now_ms) if self._is_due else []
        if self.unreported:
            crashes, self.unreported = self.unreported, []
            for attempt, description in crashes:
                if self._has_writes(attempt.context):
                    self.unreported.append((attempt, description))
                else:
                    self.reports.add([attempt.id, attempt.fence, description])
        if self.reports.has_unsent:
            batches = self.reports.take_batches(next_rid, now_ms)
            messages += [m.Progress(rid, session, [], exits=items) for rid, items in batches]
        return messages

    def _take_notices(self, next_rid: Callable[[], int], session: bytes, now_ms: int) -> list[m.Message]:
        """Return the request with all notices. An overdue notice is sent once more, in case of an outage."""
        self._is_due = False
        crashed = [[notice.id, notice.fence] for notice in self._notices]
        self._notices = deque((each for each in self._notices if each.timeout_at_ms > now_ms), SESSION_TASKS_MAX)
        return [m.Progress(next_rid(), session, [], crashed=crashed or None)]


# ---- overruns ----------------------------------------------------------------------------------------

THREAD_POLL_MS: Final = 100
BLOCKING_MS_MAX: Final = limits.MINUTE_MS


class Overruns:
    """The overruns of one worker, given its running and its leased attempts by fence.

    Attributes:
        poll_ms: When ``poll`` is due.
    """

    def __init__(
        self, running: Mapping[int, RunningAttempt], leased: Mapping[int, RunningAttempt], clock: Clock
    ) -> None:
        self.poll_ms: int | None = None
        self._running = running
        self._leased = leased
        self._clock = clock
        self._with_threads: dict[int, RunningAttempt] = {}  # The finished handlers that have left a thread, by fence.
        self._ended: list[list[Any]] = []  # The ends that have not been reported yet.
        self._blocking_since_ms: dict[int, int] = {}  # By fence.

    def on_finishing(self, attempt: RunningAttempt) -> None:
        """Note that a stopped handler has finished. Call this before it is removed from the running attempts."""
        if open_steps.has_threads(attempt.context):
            self._with_threads[attempt.fence] = attempt
            self.poll_ms = self.poll_ms or self._clock.monotonic_ms() + THREAD_POLL_MS
        else:
            self._add_ended(attempt)

    def poll(self, now_ms: int) -> None:
        """Report the finished handlers whose threads have ended."""
        for fence, attempt in list(self._with_threads.items()):
            if not open_steps.has_threads(attempt.context):
                del self._with_threads[fence]
                self._add_ended(attempt)
        self.poll_ms = now_ms + THREAD_POLL_MS if self._with_threads else None

    def _add_ended(self, attempt: RunningAttempt) -> None:
        self._ended += [[each.id, each.fence] for each in attempt.items or [attempt]]
        del self._ended[: -limits.SESSION_TASKS_MAX]  # The broker also infers the end from heartbeats.

    def take_messages(self, next_rid: Callable[[], int], session: bytes) -> list[m.Message]:
        if not self._ended:
            return []
        ended, self._ended = self._ended, []
        return [m.Progress(next_rid(), session, [], stopped=ended)]

    def list_for_heartbeat(self) -> list[list[Any]]:
        """Return ``[task ID, fence]`` for each overrun. Call this after listing the leases. Thread-safe."""
        attempts = [each for each in self._list_unfinished() if each.fence not in self._leased]
        return [[each.id, each.fence] for each in attempts[: limits.SESSION_TASKS_MAX]]

    def on_heartbeat_reply(self, blocking: list[list[Any]]) -> None:
        """Note which overruns block other tasks."""
        now_ms, earlier = self._clock.monotonic_ms(), self._blocking_since_ms
        self._blocking_since_ms = {fence: earlier.get(fence, now_ms) for _id, fence in blocking}

    def find_problem(self) -> str | None:
        """Describe an overrun that has blocked other tasks for ``BLOCKING_MS_MAX``, or return None. Thread-safe."""
        since_ms, now_ms = self._blocking_since_ms, self._clock.monotonic_ms()
        for attempt in self._list_unfinished() if since_ms else ():
            if now_ms - since_ms.get(attempt.fence, now_ms) >= BLOCKING_MS_MAX:
                return (
                    f"the handler {attempt.handler.type!r} of task {attempt.context.id} did not stop, and other tasks "
                    "are waiting for its keys or limits"
                )
        return None

    def _list_unfinished(self) -> list[RunningAttempt]:
        handlers = [*list(self._running.values()), *list(self._with_threads.values())]
        return [each for attempt in handlers for each in attempt.items or [attempt]]
