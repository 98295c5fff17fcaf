"""Polls the broker for the tasks, signals and timers that a durable task awaits, and ends the waits in time order.

A wait has awaited tasks or signals, its *sources*, and an optional deadline. It ends at the earliest
of their *log times*, which are times on the broker's clock. The waits on one event loop share a watcher. One of them,
the *polling wait*, queries the broker for all, so the number of threads and requests does not grow with the number of
waits. A thread has a watcher of its own, so threads are not ordered against each other.

Invariants:

- One wait ends at a time, and only while the task function is blocked. On a replay, every open wait has therefore been
  registered before the first one ends.
- A deadline ends a wait only after a read that reflects its log time. A source that was ready by then wins, however
  late the worker looks at it, and a source that became ready later loses.
- The task is suspended only after the broker has reported on each source. Otherwise a task that was woken could be
  suspended again without reading what woke it. During an outage, the broker does that check when it returns.
"""

import heapq
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import Context as Variables
from functools import partial
from itertools import count
from typing import Final, NamedTuple, Protocol

from tq import limits
from tq.calls.effects import Effects, client_call
from tq.calls.interfaces import AppInterface
from tq.client import decode
from tq.client.ids import to_bytes
from tq.client.models import TaskInfo
from tq.client.operations.watches import Watch
from tq.client.shared_wait import PARTS_OUTCOME
from tq.client.sync_client import Client
from tq.client.validation import to_ms
from tq.durable.operations.continuation import check_wait
from tq.durable.operations.effects import Alarm, flush_step_log, pause
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.wrong_calls import check_not_dropped
from tq.durable.replay.cancellations import has_scope_deadline
from tq.durable.replay.step_log import StepLog
from tq.durable.replay.suspension import ActiveWait
from tq.errors import BrokerUnavailable, NotFound, TqError, WaitTimeout
from tq.model import step_record
from tq.model.enums import PART_HISTORY, PART_RESULT
from tq.util.event_loop import current_loop_library
from tq.util.units import Seconds

POLL_MS_MIN: Final = 25
POLL_MS_MAX: Final = 1_000
SCAN_MS_MIN: Final = 5  # The shortest pause between two reads of all sources.
KEPT_TASKS_MIN: Final = 16  # The broker keeps at least this many awaited IDs between scans. Fewer are sent each time.
SOURCES_PER_SCAN_MS: Final = 20  # That pause grows with the number of sources, which bounds the cost per second.


def watch[T](
    operation: DurableOperation,
    sources: Sequence[Source],
    until_ms: int | None,
    finish: Callable[[int | None], Effects[T]],
) -> Effects[T]:
    """Wait until one of the awaited tasks or signals (``sources``) is ready, or until a deadline.

    The calling task may be suspended during the wait, but not while ``finish`` runs.

    Args:
        until_ms: The deadline on the broker's clock, or None for no deadline.
        finish: Receives the index of the source that was ready first, or None if the deadline came first. It returns
            the wait's value. No other wait ends before it returns.
    """
    step_log, wait = operation.step_log, _Wait(operation, sources, until_ms)
    watchers, key = step_log.waits.watchers, threading.get_ident()
    watcher = watchers.get(key) if current_loop_library() else None
    if not isinstance(watcher, _Watcher):
        watcher = _Watcher(step_log)
        if current_loop_library():
            watchers[key] = watcher
    watcher.add(wait)
    try:
        with step_log.waits.awaiting(wait.active):  # This allows the task to be suspended.
            yield from watcher.wait_until_next(wait)
        with step_log.waits.working():
            return (yield from finish(wait.winner))
    finally:
        watcher.remove(wait)
        if watcher.is_empty and watchers.get(key) is watcher:
            del watchers[key]


def to_timeout_ms(timeout: Seconds | None) -> int | None:
    """Convert an optional timeout from seconds to milliseconds. Raises ``InvalidRequest``."""
    return None if timeout is None else min(to_ms("timeout", timeout), limits.DURATION_MS_MAX)


def awaiting_tasks(step_log: StepLog, ids: dict[bytes, bool], until_ms: int | None) -> AbstractContextManager[None]:
    """Let the task be suspended during a block that polls by itself. The arguments are those of ``ActiveWait``."""
    return step_log.waits.awaiting(ActiveWait(ids, until_ms, has_scope_deadline()))


class _Wait:
    """One call that is waiting for tasks, signals or a deadline."""

    def __init__(self, operation: DurableOperation, sources: Sequence[Source], until_ms: int | None) -> None:
        self.operation = operation
        self.sources = sources  # The awaited tasks and signals.
        self.pending = set(range(len(sources)))  # The indexes of the sources that are not known to be ready.
        self.winner: int | None = None  # The index of the source that ended the wait, or None for the deadline.
        self.alarm = Alarm()  # Wakes the wait when it may end or must poll.
        signals = frozenset(source.signal_name for source in sources if source.signal_name is not None)
        # The worker needs this description to suspend the task: what must wake the task again, and whether the wait is
        # inside an event loop timeout, such as `trio.move_on_after`.
        self.active = ActiveWait({}, until_ms, has_scope_deadline(), signals)
        self.update_awaited_ids()

    def update_awaited_ids(self) -> None:
        """Refresh the awaited IDs in ``active``. They change if a newer submission replaces a task (debouncing)."""
        self.active.ids.clear()
        self.active.ids.update({task.id: task.is_own for task in self.sources if isinstance(task, TaskSource)})


class _KeptWatch(NamedTuple):
    """The awaited tasks of one app, which the broker keeps between scans. A scan then costs only what has finished.

    Attributes:
        sources: The wait and the index of each source, by its task's ID.
    """

    app: AppInterface
    watch: Watch
    sources: dict[bytes, list[tuple[_Wait, int]]]


class _Watcher:
    """The durable waits of one event loop or thread. Only that thread uses it."""

    def __init__(self, step_log: StepLog) -> None:
        self._step_log = step_log
        self._waits: OrderedDict[_Wait, None] = OrderedDict()
        self._waits_with_pending_sources: dict[_Wait, None] = {}  # They await a task or signal that is not ready.
        self._unchecked_waits: dict[_Wait, None] = {}  # The broker has not reported on their sources yet.
        # The deadlines and the ready tasks and signals, as a heap of (log time, is deadline, order of the wait, index
        # of the source, wait). It can include removed waits.
        self._end_candidates: list[tuple[int, bool, int, int, _Wait]] = []
        self._order: dict[_Wait, int] = {}  # The order of registration, which breaks ties.
        self._numbers = count()
        self._polling_wait: _Wait | None = None  # It queries the broker for all waits.
        self._ending_wait: _Wait | None = None  # No other wait ends until this one is removed.
        # Whether ``_polling_wait`` is in a request that the broker holds open.
        self._is_long_polling = False
        self._can_scans_wait = False  # The last scan found only sources that one long poll can await.
        self._has_new_sources = False  # A wait has added sources since the last scan began.
        self._kept: _KeptWatch | None = None  # It covers all pending sources. A scan removes it while it uses it.
        self._has_just_checked = False  # The previous polling round got a response from the broker.
        self._is_offline = False  # The last request failed with a retryable error.
        self._checked_through_ms = 0  # Every source that was ready by this log time has been found.
        self._last_scan_ms = step_log.now_ms  # When all sources were last checked, on the worker's clock.

    @property
    def is_empty(self) -> bool:
        return not self._waits

    def add(self, wait: _Wait) -> None:
        """Register a wait and its deadline, and make sure that the polling includes it."""
        self._waits[wait] = None
        self._order[wait] = next(self._numbers)
        if wait.sources:
            self._waits_with_pending_sources[wait] = self._unchecked_waits[wait] = None
            self._has_new_sources, self._kept = True, None
        if wait.active.until_ms is not None:
            is_deadline, unused_index = True, 0
            heapq.heappush(
                self._end_candidates, (wait.active.until_ms, is_deadline, self._order[wait], unused_index, wait)
            )
        if self._is_long_polling:  # A long poll cannot be interrupted, so the new wait takes over the polling.
            self._polling_wait, self._is_long_polling = None, False
        elif self._polling_wait is not None:
            self._polling_wait.alarm.ring()

    def remove(self, wait: _Wait) -> None:
        """Unregister a wait that has ended or was interrupted."""
        for waits in (self._waits, self._waits_with_pending_sources, self._unchecked_waits):
            waits.pop(wait, None)
        del self._order[wait]
        if has_ended := self._ending_wait is wait:
            self._ending_wait = None
        if self._polling_wait is wait:
            self._polling_wait, self._is_long_polling = None, False
        if has_ended and self._waits and current_loop_library() == "asyncio":
            # If the successor were ready to run now, this wait's outcome and the successor would both have to queue.
            sys.modules["asyncio"].get_running_loop().call_soon(self._wake_successor, context=Variables())
        else:
            self._wake_successor()

    def _wake_successor(self) -> None:
        """Wake a wait to take over the polling if all are asleep. Prefer a ready one, which can then end itself."""
        if self._waits and self._polling_wait is None and self._ending_wait is None:
            successor = next(reversed(self._waits))
            if self._earliest_ms() is not None:
                _time_ms, is_deadline, _order, _index, earliest = self._end_candidates[0]
                successor = successor if is_deadline else earliest
            successor.alarm.ring()

    def wait_until_next(self, wait: _Wait) -> Effects[None]:
        """Return when it is the turn of ``wait`` to end, because waits end one at a time.

        A retryable error, such as an outage, only pauses the polling. Raises ``Stopped`` if the task is suspended.
        """
        while True:
            check_wait(self._step_log.context, awaits_signal=bool(wait.active.signals))
            # If the task function has already returned without awaiting this wait, log a warning and stop the caller.
            check_not_dropped(wait.operation.context, wait.operation.name)
            self._step_log.check_open()
            if self._ending_wait is wait:
                return
            if self._ending_wait is not None or self._polling_wait not in (None, wait):
                yield wait.alarm.sleep(self._step_log, None)
                continue
            self._polling_wait = wait
            try:
                yield from self._poll(wait)
            except TqError as error:
                if not error.retryable:
                    raise
                self._is_offline = True
                yield wait.alarm.sleep(self._step_log, max(OUTAGE_PAUSE_S, error.retry_after or 0))

    # ---- Polling --------------------------------------------------------------------------------------

    def _poll(self, poller: _Wait) -> Effects[None]:
        """Do one round of polling for all waits of a durable task, once its function has nothing else to run.

        1. If the earliest wait is ready, it is ended.
        2. Otherwise the task may be suspended, provided that no wait is unchecked or the broker is unavailable.
        3. If the task keeps running and awaits only timers, the round sleeps. If it awaits a single source, the round
           long-polls the broker. If it awaits several, the round queries them all (a *scan*), at a limited rate. A scan
           of one app's tasks is a long poll too. Between scans, only unchecked waits are queried.
        """
        yield from poller.operation.until_blocked()
        if self._step_log.is_closed or self._step_log.is_stopping:
            return
        # A wait may end once every wait has been checked. It may also end directly after a check, because a steady
        # stream of new waits would otherwise delay it forever.
        may_end_wait, self._has_just_checked = self._has_just_checked or not self._unchecked_waits, False
        if may_end_wait and (yield from self._end_earliest_wait()):
            return
        deadline_ms = self._earliest_ms()
        # The time until the earliest wait can end. It is 0 or less if a deadline has passed.
        until_earliest_ms = POLL_MS_MAX if deadline_ms is None else deadline_ms - self._step_log.log_ms
        if self._is_offline or (not self._unchecked_waits and until_earliest_ms > 0):
            self._step_log.waits.suspend_if_idle()
        # Poll less often the longer the task has been idle, but never sleep past a deadline or a due suspension.
        interval_ms = min(max(POLL_MS_MIN, self._step_log.waits.idle_ms), POLL_MS_MAX)
        wait_ms = max(0, min(until_earliest_ms, self._step_log.waits.next_check_ms(interval_ms)))
        if not self._waits_with_pending_sources:
            yield poller.alarm.sleep(self._step_log, wait_ms / 1000)
        elif len(self._waits) == 1 and len(poller.sources) == 1 and until_earliest_ms > 0:
            yield from self._long_poll(poller, wait_ms)
        elif (scan_in_ms := self._scan_in_ms(is_urgent=until_earliest_ms <= 0)) <= 0:
            yield from self._scan(poller, wait_ms, is_linearizable=until_earliest_ms <= 0)
        elif self._unchecked_waits:
            yield from self._check_sources(list(self._unchecked_waits))
        else:
            yield poller.alarm.sleep(
                self._step_log, (min(wait_ms, scan_in_ms) if until_earliest_ms > 0 else scan_in_ms) / 1000
            )

    def _earliest_ms(self) -> int | None:
        """Return the earliest log time at which a wait can end, or None if no such time is known."""
        while self._end_candidates:
            time_ms, _is_deadline, _order, _index, wait = self._end_candidates[0]
            if wait in self._waits:
                return time_ms
            heapq.heappop(self._end_candidates)
        return None

    def _end_earliest_wait(self) -> Effects[bool]:
        """End the wait whose awaited task, signal or deadline became ready first.

        ``_end_candidates`` is a heap of those events, ordered by the broker's clock. Two kinds of event need a further
        check:

        - A deadline counts only after the broker has reported on all awaited tasks and signals up to the deadline's
          time, because one of them may have been ready earlier.
        - A signal is fetched again, because a concurrent call may have consumed it.

        Return True if a wait ended or the heap changed, so that the caller starts a new polling round. Return False if
        no wait can end yet.
        """
        if self._earliest_ms() is None:
            return False
        time_ms, is_deadline, _order, index, wait = self._end_candidates[0]
        if is_deadline and time_ms > (
            self._checked_through_ms if self._waits_with_pending_sources else self._step_log.log_ms
        ):
            return False
        if not is_deadline and wait.sources[index].signal_name is not None:
            entry = self._end_candidates[0]
            is_unchanged = (yield from wait.sources[index].peek(0)) == time_ms
            if wait not in self._waits or self._end_candidates[0] is not entry:
                return True
            if not is_unchanged:  # A concurrent call has received that signal.
                heapq.heappop(self._end_candidates)
                wait.pending.add(index)
                self._waits_with_pending_sources[wait] = self._unchecked_waits[wait] = None
                self._kept = None
                return True
        heapq.heappop(self._end_candidates)
        # Tell the wait which task or signal ended it, give it the turn to deliver its result, and wake it.
        wait.winner = None if is_deadline else index
        self._ending_wait, self._polling_wait = wait, None
        wait.alarm.ring()
        return True

    def _scan_in_ms(self, *, is_urgent: bool) -> int:
        """Return the milliseconds until the next *scan*, which asks the broker about all awaited tasks and signals.

        The result is 0 or less if a scan may start now. More waits make a scan more expensive, so they lengthen the
        pause between scans.

        A task that has been idle for long is also scanned less often: the pause is at least a quarter of its idle time,
        up to ``POLL_MS_MAX``. That rule does not apply if a wait's deadline has passed (``is_urgent``), or if the scans
        wait at the broker.
        """
        pause_ms = SCAN_MS_MIN + len(self._waits_with_pending_sources) // SOURCES_PER_SCAN_MS
        if not is_urgent and not self._can_scans_wait:
            pause_ms = max(pause_ms, min(self._step_log.waits.idle_ms // 4, POLL_MS_MAX))
        return self._last_scan_ms + pause_ms - self._step_log.now_ms

    def _long_poll(self, wait: _Wait, wait_ms: int) -> Effects[None]:
        """Wait up to ``wait_ms`` for the only awaited task or signal, using a request that the broker holds open."""
        with self._long_polling(wait):
            self._store_ready_time(wait, 0, (yield from wait.sources[0].peek(wait_ms / 1000)))
        self._mark_checked([wait])

    @contextmanager
    def _long_polling(self, poller: _Wait) -> Iterator[None]:
        self._is_long_polling = True
        try:
            yield
        finally:
            if self._polling_wait is poller:
                self._is_long_polling = False
            elif self._polling_wait is not None:  # A wait that was added meanwhile has taken over the polling.
                self._polling_wait.alarm.ring()

    def _scan(self, poller: _Wait, wait_ms: int, *, is_linearizable: bool) -> Effects[None]:
        """Ask the broker about every task and signal that is still awaited.

        A wait may time out only if nothing that it awaits was ready before its deadline, and a lagging node could miss
        such an event. With ``is_linearizable``, each app's client therefore first makes a linearizable read, after
        which its reads are up to date. ``_checked_through_ms`` then records the time up to which no event was missed.
        """
        kept, self._kept = self._kept, None
        has_new_sources, self._has_new_sources = self._has_new_sources, False
        if kept is not None and not is_linearizable:
            yield from self._continue_watch(poller, kept, wait_ms)
            return
        started_ms, waits = self._step_log.log_ms, list(self._waits_with_pending_sources)
        sources = [wait.sources[index] for wait in waits for index in wait.pending]
        self._can_scans_wait = all(isinstance(each, TaskSource) and each.app is sources[0].app for each in sources)
        self._last_scan_ms = self._step_log.now_ms
        if is_linearizable:
            # Only the freshness of this read matters, so it requests the running task itself without any details
            # (``parts=0``).
            for app in {id(source.app): source.app for wait in waits for source in wait.sources if source.app}.values():
                with suppress(NotFound):  # A client's later reads are at least as recent as this one.
                    yield from client_call(app, Client.get, self._step_log.context.id, parts=0, linearizable=True)
        # An unchecked wait needs a prompt reply, because no wait can end and the task cannot be suspended before that.
        if not self._can_scans_wait or is_linearizable or self._unchecked_waits:
            yield from self._check_sources(waits)
        elif has_new_sources or len(sources) < KEPT_TASKS_MIN:  # A stream of new waits would leave many watches behind.
            with self._long_polling(poller):
                yield from self._check_sources(waits, wait_ms)
        else:
            yield from self._continue_watch(poller, _keep_watch(waits), wait_ms)
        self._last_scan_ms = self._step_log.now_ms
        if is_linearizable:
            self._checked_through_ms = started_ms

    def _continue_watch(self, poller: _Wait, kept: _KeptWatch, wait_ms: int) -> Effects[None]:
        """Wait up to ``wait_ms`` for the watched tasks. The watch is dropped if it no longer covers all sources."""
        order, is_complete = next(self._numbers), True
        with self._long_polling(poller):
            for id, info in (yield from _take_finished(kept.app, kept.watch, wait_ms / 1000)).items():
                for wait, index in kept.sources[id]:
                    if wait in self._waits and isinstance(source := wait.sources[index], TaskSource):
                        source.info = source.info or info
                        ready_ms = yield from source.peek(0)
                        self._store_ready_time(wait, index, ready_ms)
                        is_complete &= ready_ms is not None  # Otherwise the task was replaced or retried.
        self._mark_checked(())
        self._last_scan_ms = self._step_log.now_ms
        if is_complete and kept.watch.ids and next(self._numbers) == order + 1:  # No wait was added meanwhile.
            self._kept = kept

    def _check_sources(self, waits: Sequence[_Wait], wait_ms: int = 0) -> Effects[None]:
        """Check which of the tasks and signals that these waits are waiting for have become ready.

        One request covers the tasks. Each signal, and each task that is missing, replaced or large, needs a request of
        its own. Waits that are removed during the requests are skipped.
        """
        pending = [(wait, index, wait.sources[index]) for wait in waits for index in sorted(wait.pending)]
        unfinished = yield from find_unfinished((source for _wait, _index, source in pending), wait_ms / 1000)
        for wait, index, source in pending:
            if source not in unfinished and wait in self._waits:
                # ``peek(0)`` returns the time at which the source became ready, or None, without waiting.
                self._store_ready_time(wait, index, (yield from source.peek(0)))
        self._mark_checked(waits)

    def _store_ready_time(self, wait: _Wait, source_index: int, ready_ms: int | None) -> None:
        """Store the log time at which a source became ready. ``ready_ms`` is None if it is not ready yet."""
        if ready_ms is None:
            wait.update_awaited_ids()
        elif wait in self._waits and source_index in wait.pending:
            wait.pending.remove(source_index)
            if not wait.pending:
                del self._waits_with_pending_sources[wait]
                self._unchecked_waits.pop(wait, None)
            is_deadline = False
            heapq.heappush(self._end_candidates, (ready_ms, is_deadline, self._order[wait], source_index, wait))

    def _mark_checked(self, waits: Iterable[_Wait]) -> None:
        """Note that the broker has reported on the sources of these waits, which also shows that it is reachable."""
        for wait in waits:
            self._unchecked_waits.pop(wait, None)
        self._has_just_checked, self._is_offline = True, False


def _keep_watch(waits: Sequence[_Wait]) -> _KeptWatch:
    """Return a watch for the pending sources of these waits, which must be tasks of one app."""
    sources: dict[bytes, list[tuple[_Wait, int]]] = {}
    for wait in waits:
        for index in sorted(wait.pending):
            source = wait.sources[index]
            assert isinstance(source, TaskSource)
            app = source.app
            sources.setdefault(source.id, []).append((wait, index))
    return _KeptWatch(app, Watch(sources, is_kept=True, parts=PART_RESULT), sources)


# ---- Awaited tasks and signals -----------------------------------------------------------------------


OUTAGE_PAUSE_S: Final = 0.25


class Source(Protocol):
    """An awaited task or signal, which becomes ready at the log time at which it finishes or arrives."""

    @property
    def app(self) -> AppInterface | None:
        """The app through which the source contacts the broker, or None if it uses the worker's connection."""

    @property
    def signal_name(self) -> str | None:
        """The name of the signal that must wake the task if it is suspended, or None."""

    def peek(self, wait_s: float) -> Effects[int | None]:
        """Return the cluster time in milliseconds at which the awaited task finished or the signal arrived.

        A signal stays available, because this only looks at it. Return None if the broker reports that nothing has
        happened within ``wait_s``. A request that times out proves nothing, so it must not result in None.
        """


class TaskSource:
    """An awaited task, group or promise, which is ready when it has finished."""

    signal_name = None

    def __init__(self, app: AppInterface, id: bytes, *, is_own: bool = False) -> None:
        self.app = app
        self.id = id  # This changes to the replacement's ID if `Debounce` replaces the task.
        self.is_own = is_own  # The waiting task submitted this task, so they are cancelled together.
        self.info: TaskInfo | None = None  # The finished task. None if it is unfinished or does not exist.

    def peek(self, wait_s: float) -> Effects[int | None]:
        """Return the log time at which the task finished, or None if it is still unfinished after ``wait_s``.

        A task that was replaced through debouncing is followed to its replacement. A task that does not exist counts as
        finished at time 0, so that the wait ends and reports the error.
        """
        try:
            if wait_s and self.info is None:
                with suppress(WaitTimeout):
                    self.info = yield from client_call(self.app, Client.wait, self.id, wait_s)
            while self.info is None:
                info = yield from client_call(self.app, Client.get, self.id, parts=PARTS_OUTCOME)
                if info.replaced_by is not None:
                    self.id = to_bytes("id", info.replaced_by)
                elif info.ended:
                    self.info = info
                else:
                    return None
        except NotFound:
            return 0
        return round((self.info.ended_at or 0) * 1000)


def find_unfinished(sources: Iterable[Source], wait_s: float = 0) -> Effects[set[Source]]:
    """Return the unfinished tasks among ``sources``, and store the details of the finished ones if they fit the reply.

    With ``wait_s``, first wait that long for any of the tasks, which must then belong to one app. A task that does not
    exist does not count as unfinished.
    """
    by_app: dict[int, list[TaskSource]] = {}
    for source in sources:
        if isinstance(source, TaskSource) and source.info is None:
            by_app.setdefault(id(source.app), []).append(source)
    unfinished: set[Source] = set()
    for tasks in by_app.values():
        ids = [task.id for task in tasks]  # A concurrent request can change a source's ID.
        watch = Watch(ids, parts=PART_RESULT)
        infos = yield from _take_finished(tasks[0].app, watch, wait_s)
        for task, task_id in zip(tasks, ids, strict=True):
            if task_id in watch.ids:
                unfinished.add(task)
            elif task.info is None:
                task.info = infos.get(task_id)
    return unfinished


def _take_finished(app: AppInterface, watch: Watch, wait_s: float) -> Effects[dict[bytes, TaskInfo | None]]:
    """Remove the finished tasks from a watch. Return their details, or None for missing, replaced or large ones."""
    finished = yield from client_call(app, Client._wait_any, watch, wait_s)
    while watch.has_more:
        finished += yield from client_call(app, Client._wait_any, watch, 0)
    infos = {task.id: None if task.view is None else decode.task_info(task.view, task.log_index) for task in finished}
    return {id: info if info is not None and info.replaced_by is None else None for id, info in infos.items()}


def retry_during_outages[T](step_log: StepLog, request: Callable[[], Effects[T]]) -> Effects[T]:
    """Perform an idempotent request, and repeat it for as long as no broker responds.

    Between tries, ``check_open`` raises if the task has been cancelled or is stopping, which ends the loop.
    """
    while True:
        try:
            return (yield from request())
        except BrokerUnavailable:
            step_log.check_open()
        yield pause(step_log, OUTAGE_PAUSE_S)
        step_log.check_open()


# ---- Timeouts after a failed attempt -----------------------------------------------------------------
# The timeout of a wait for a signal or a task, after that timeout has failed an attempt.
#
# An uncaught ``WaitTimeout`` is not retried automatically, but an error that replaces it is. A replay keeps the wait's
# deadline, so a retry would raise the same ``WaitTimeout`` forever. Instead:
#
# - An automatic retry takes a value that has arrived in the meantime, but does not wait again. Otherwise the task's
#   attempts would multiply the timeout.
# - A manual retry restarts the timeout, as it restarts the task's own deadline.


def resume_deadline(operation: DurableOperation, app: AppInterface, timeout_ms: int | None) -> Effects[int | None]:
    """Return the log time at which a wait that an earlier run has started times out, or None if it has no limit."""
    step_log, deadline_ms = operation.step_log, operation.ends_ms
    if deadline_ms is None or deadline_ms > step_log.log_ms:
        return deadline_ms
    with step_log.waits.working():
        if not (yield from _is_retried(operation, app, deadline_ms)):
            return deadline_ms
        if step_log.context.attempt > 1:  # A manual retry resets the count.
            return step_log.log_ms
        return (yield from start_wait(operation, operation.ids, timeout_ms))


def start_wait(operation: DurableOperation, ids: Sequence[bytes], timeout_ms: int | None) -> Effects[int | None]:
    """Store the start of a wait for the tasks ``ids``, and return its deadline, which counts from that record."""
    step_log = operation.step_log
    with step_log.waits.working():  # The task must not be suspended before the record is stored.
        operation.append(step_record.encode_tasks(operation.key, operation.name, ids, timeout_ms, is_open=True))
        yield flush_step_log(step_log)
    return None if timeout_ms is None else step_log.stored_ms + timeout_ms


def has_failed_since(operation: DurableOperation, app: AppInterface, since_ms: int) -> Effects[bool]:
    """Return whether an attempt of the task that runs ``operation`` has failed at or after the time ``since_ms``."""
    task = yield from client_call(app, Client.get, operation.step_log.context.id, parts=PART_HISTORY, linearizable=True)
    return any(
        round((attempt.ended_at or 0) * 1000) >= since_ms for attempt in task.history if attempt.outcome == "failed"
    )


def _is_retried(operation: DurableOperation, app: AppInterface, deadline_ms: int) -> Effects[bool]:
    """Return whether the wait was interrupted by a failed attempt, and has not been restarted since."""
    step_log = operation.step_log
    if step_log.is_checked:
        assert operation.entry is not None
        return operation.entry.failed_attempt is not None and operation.key in step_log.history.attempts[-1].retried
    # An unchecked history lacks the errors that have failed its attempts.
    return (yield from retry_during_outages(step_log, partial(has_failed_since, operation, app, deadline_ms)))
