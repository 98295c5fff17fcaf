"""``as_completed``, which yields handles in the order in which their tasks finish.

One watch serves all handles (``tq/client/operations/watches.py``), and brings the results with it.

A durable task records the order in its step history, so that a replay yields the same order. It is suspended while it
waits.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Self

from tq import limits
from tq.app.handle import TaskHandle
from tq.calls.effects import Effects, arun_effects, client_call, run_effects
from tq.calls.read_ahead import ReadAhead
from tq.client.clock import SteadyClock
from tq.client.ids import to_bytes, to_text
from tq.client.operations.watches import FinishedTask, Watch
from tq.client.sync_client import Client
from tq.durable.context import DurableContext
from tq.durable.operations.await_tasks import current_durable_context
from tq.durable.operations.effects import flush_step_log
from tq.durable.operations.keys import digest
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.refused_waits import find_slot_holder, refuse_wait
from tq.durable.operations.waits import awaiting_tasks, retry_during_outages, to_timeout_ms
from tq.durable.run import StepLog
from tq.errors import InvalidRequest, NotFound, WaitTimeout
from tq.model import step_record
from tq.util.event_loop import current_loop_library
from tq.util.units import Seconds, as_optional_seconds

DURABLE_POLL_S: Final = 0.25  # How often a durable task checks whether it should be suspended.
LATE_REPLY_S: Final = 1.0  # How long after the timeout the broker may still report finished tasks.
KEPT_BYTES_MAX: Final = 8 * limits.MIB
VIEW_BYTES: Final = 2_000  # Roughly the memory of a fetched task without its result.


class Completed[T]:
    """The iterator that ``as_completed`` returns. It supports both ``for`` and ``async for``."""

    def __init__(self, handles: Iterable[TaskHandle[T]], timeout: Seconds | None) -> None:
        timeout = as_optional_seconds(timeout)
        if isinstance(handles, TaskHandle):
            raise TypeError(
                "as_completed() needs a list of handles, not one handle. For a group, call its `results()`."
            )
        unique_handles = list(dict.fromkeys(handles))
        for candidate in unique_handles:
            if not isinstance(candidate, TaskHandle):
                raise InvalidRequest.of("a handle", candidate, "must be a handle from `submit()` or `app.handle(id)`")
        # A rejected submission has no task to wait for.
        self._ready = deque(handle for handle in unique_handles if handle.error is not None)
        self._unfinished = {to_bytes("id", handle.id): handle for handle in unique_handles if handle.error is None}
        self._watch: Watch | None = None
        self._kept: deque[tuple[ReadAhead, int]] = deque()
        self._kept_bytes = 0
        self._timeout = timeout
        self._deadline_ms: int | None = None  # Set when the wait begins. A durable task's is on the cluster's clock.
        self._has_recorded_children = False  # Whether the tasks have been listed for the caller's cleanup.
        # A suspended durable task is woken when one of these tasks finishes. Each value tells whether cancelling the
        # durable task also cancels that task, which here happens only through `wait_for_cleanup`.
        self._awaited = dict.fromkeys(self._unfinished, False)
        # Identifies this iteration in the calling task's step history.
        self._key = digest(b"next\0", *sorted(self._awaited))
        apps = {id(handle.app): handle.app for handle in unique_handles}
        if len(apps) > 1:
            raise InvalidRequest("as_completed() received handles from several apps. Call it once for each app.")
        self._app: Any = next(iter(apps.values()), None)

    # ---- Blocking iteration --------------------------------------------------------------------------

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TaskHandle[T]:
        """Return the handle of the next finished task. Raises ``WaitTimeout``."""
        # Inside a durable task, the wait is recorded in the step history and may suspend the task. That is impossible
        # for a blocking wait on an event loop's thread.
        context = None if current_loop_library() else current_durable_context()
        handle = run_effects(self._next_in_place() if context is None else self._next_durable(context))
        if handle is None:
            raise StopIteration
        return handle

    # ---- Asynchronous iteration ----------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TaskHandle[T]:
        """Return the handle of the next finished task. Raises ``WaitTimeout``."""
        context = current_durable_context()
        handle = await arun_effects(self._next_in_place() if context is None else self._next_durable(context))
        if handle is None:
            raise StopAsyncIteration
        return handle

    # ---- Shared helpers ------------------------------------------------------------------------------

    def _next_in_place(self) -> Effects[TaskHandle[T] | None]:
        """Return the next finished task's handle without suspending the caller, which a task may not wait for."""
        while not self._ready and self._unfinished:
            if (context := find_slot_holder(self._timeout)) is not None:
                yield from self._read_without_waiting(context)
            elif self._timeout is None:
                yield from self._fetch(None)
            else:
                now_ms = self._now_ms()
                if self._deadline_ms is None:
                    self._deadline_ms = now_ms + round(self._timeout * 1000)
                yield from self._fetch(
                    max(0, self._deadline_ms - now_ms) / 1000, LATE_REPLY_S if self._timeout else None
                )
                self._check_deadline(self._now_ms())
        return self._ready.popleft() if self._ready else None

    def _read_without_waiting(self, context: DurableContext) -> Effects[None]:
        with suppress(NotFound):  # After this read, no lagging node reports a finished task as unfinished.
            yield from client_call(self._app, Client.get, next(iter(self._unfinished)), parts=0, linearizable=True)
        yield from self._fetch(0)
        if not self._ready:
            refuse_wait(context, "wait for unfinished tasks with `as_completed()`")

    def _fetch(self, wait_s: float | None, timeout: float | None = None) -> Effects[None]:
        """Move the tasks that finish within ``wait_s`` to ``_ready``."""
        # An interrupted call can still change its watch, so the next call gets a new one.
        watch, self._watch = self._watch or Watch(self._unfinished, is_kept=True), None
        for task in (yield from client_call(self._app, Client._wait_any, watch, wait_s, timeout)):
            # Another coroutine that shares this iterator may have received the task.
            if (handle := self._unfinished.pop(task.id, None)) is not None:
                self._keep_result(handle._read_ahead, task)
                self._ready.append(handle)
                del self._awaited[task.id]
        self._watch = watch

    def _keep_result(self, holder: ReadAhead, task: FinishedTask) -> None:
        """Save a handle's request for its result. Old results are dropped, because the caller may never read any."""
        holder.keep(task)
        size = VIEW_BYTES + len((task.view and task.view.get("result")) or b"")
        self._kept.append((holder, size))
        self._kept_bytes += size
        while self._kept_bytes > KEPT_BYTES_MAX:
            oldest, size = self._kept.popleft()
            oldest.fetched, oldest.is_offered = None, False
            self._kept_bytes -= size

    def _now_ms(self) -> int:
        """Return the monotonic time. A ``tq.testing`` client supplies its own virtual clock."""
        clock = getattr(self._app.client, "clock", None) if self._app.has_client_override else None
        return (clock or SteadyClock()).monotonic_ms()

    def _next_durable(self, context: DurableContext) -> Effects[TaskHandle[T] | None]:
        """Return the next finished task's handle inside a durable task, or None if no task is left.

        Each returned handle is recorded in the step history, so that a replay yields the same order. The end of the
        iteration and the handles of rejected submissions are not recorded, because they do not depend on timing.

        If an earlier run recorded which task finished next, that task's handle is returned without waiting. If the
        earlier run recorded only the start of the wait (``is_open``), this run continues the wait with the same
        deadline.
        """
        is_exhausted = not (self._ready or self._unfinished)
        if is_exhausted or (self._ready and self._ready[0].error is not None):
            return self._ready.popleft() if self._ready else None  # There is nothing to wait for or to record.
        operation = DurableOperation(context, "as_completed", self._key)
        is_recorded = yield from operation.begin()
        if operation.is_passed_over:
            return None
        if operation.has_outcome:  # An earlier run timed out here, and `replay` raises that error again.
            operation.replay()
        if is_recorded:
            self._deadline_ms = operation.ends_ms
            if not operation.is_open:
                return self._pop_replayed(operation.ids[0])
        return (yield from operation.perform(self._wait_durably(operation)))

    def _wait_durably(self, operation: DurableOperation) -> Effects[TaskHandle[T]]:
        """Wait inside a durable task for the next task to finish, and record in the step history which one it was.

        If there is a timeout, the first wait also stores a record of its start, so that replays compute the same
        deadline. After each poll that finds no finished task, the durable task is suspended if it has nothing else to
        do.
        """
        step_log = operation.step_log
        if step_log.children is not None and not self._has_recorded_children:
            self._has_recorded_children = True
            step_log.children.record_wait(self._awaited)
        if (timeout_ms := to_timeout_ms(self._timeout)) is not None and self._deadline_ms is None:
            with step_log.waits.working():  # The task must not be suspended before the record is stored.
                # `is_open` marks a wait that has started but has no result yet.
                operation.append(step_record.encode_tasks(operation.key, operation.name, [], timeout_ms, is_open=True))
                yield flush_step_log(step_log)
            self._deadline_ms = step_log.stored_ms + timeout_ms  # The timeout counts from the record's cluster time.
        if not self._ready:
            with awaiting_tasks(step_log, self._awaited, self._deadline_ms):
                while not (yield from retry_during_outages(step_log, partial(self._poll, step_log))):
                    step_log.waits.suspend_if_idle()
        handle = self._ready.popleft()
        ids = [to_bytes("id", handle.id)]
        operation.append(step_record.encode_tasks(operation.key, operation.name, ids, None, self._deadline_ms))
        return handle

    def _poll(self, step_log: StepLog) -> Effects[bool]:
        """Wait for at most one poll interval, and return whether a task has finished."""
        left_s = DURABLE_POLL_S if self._deadline_ms is None else max(0, self._deadline_ms - step_log.log_ms) / 1000
        yield from self._fetch(min(left_s, DURABLE_POLL_S))
        self._check_deadline(step_log.log_ms)
        return bool(self._ready)

    def _pop_replayed(self, id: bytes) -> TaskHandle[T]:
        """Return the handle of task ``id`` during a replay, and stop waiting for that task.

        The step history shows that an earlier run yielded this task next. This run may or may not have seen the task
        finish yet, so the handle is in either ``_ready`` or ``_unfinished``.
        """
        handle = self._unfinished.pop(id, None)
        # `_awaited` lists the tasks whose end wakes this task if it is suspended.
        self._awaited.pop(id, None)
        if self._watch is not None:
            self._watch.ids.pop(id, None)
        if handle is None:
            handle = next(ready_handle for ready_handle in self._ready if ready_handle.id == to_text(id))
            self._ready.remove(handle)
        return handle

    def _check_deadline(self, now_ms: int) -> None:
        """Raise ``WaitTimeout`` if no task has finished and the deadline has passed."""
        if not self._ready and self._deadline_ms is not None and now_ms >= self._deadline_ms:
            count = len(self._unfinished)
            unfinished = "1 task has" if count == 1 else f"{count} tasks have"
            raise WaitTimeout(f"as_completed() timed out after {self._timeout:g} s: {unfinished} not finished")


def as_completed[T](handles: Iterable[TaskHandle[T]], *, timeout: Seconds | None = None) -> Completed[T]:
    """Iterate over task handles in the order in which their tasks finish, successfully or not.

    Each handle is yielded once. Tasks that have already finished come first. Inside a task, the rule of
    ``TaskHandle.result`` applies: only a durable task can wait for unfinished tasks.

    Args:
        handles: The handles to wait for. They must all belong to the same app.
        timeout: The maximum time to wait for all of the tasks, in seconds. By default, there is no limit.

    Returns:
        An iterator for ``for`` or, in a coroutine, ``async for``.

    Raises:
        WaitTimeout: The timeout elapsed during the iteration. The remaining tasks are not cancelled.
        InvalidRequest: An item is not a handle, or the handles belong to different apps.

    Example:
        ```python
        handles = [add.submit(n, n) for n in range(10)]
        for handle in as_completed(handles, timeout=60):
            print(handle.result())
        ```
    """
    return Completed(handles, timeout)
