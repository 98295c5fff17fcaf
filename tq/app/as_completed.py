"""``as_completed``, which yields handles in the order in which their tasks finish.

A single event subscription serves all handles. Each task's state is read once, and no further request is sent until a
task finishes. A worker's API key may not subscribe to events, so the states are then polled.

A durable task records the order in its step history, so that a replay yields the same order. It is suspended while it
waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Self

from tq.app.async_bridge import call_in_thread
from tq.app.blocking_waits import find_slot_holder, refuse_wait
from tq.app.durable.await_tasks import current_durable_context
from tq.app.durable.context import to_timeout_ms
from tq.app.durable.effects import flush_step_log
from tq.app.durable.sources import retry_during_outages
from tq.app.durable.step_call import DurableOperation
from tq.app.durable.step_keys import digest
from tq.app.effects import Effect, Effects, arun_effects, client_call, run_effects
from tq.app.handle import TaskHandle
from tq.app.state_polling import StatePoller, select_finished
from tq.client.clock import SteadyClock
from tq.client.ids import to_bytes, to_text
from tq.client.models import TaskEvent
from tq.client.notices import Notices
from tq.client.sync_client import Client
from tq.client.unserved_queues import CHECK_INTERVAL_MS, raise_if_unserved
from tq.errors import (
    Backpressure,
    BrokerUnavailable,
    InvalidRequest,
    InvalidState,
    NotFound,
    PermissionDenied,
    WaitTimeout,
)
from tq.model import step_record
from tq.model.enums import FINAL_STATE_NAMES, PART_HISTORY
from tq.protocol.addresses import is_embedded
from tq.util.event_loop import current_loop_library
from tq.util.seconds import Seconds, as_optional_seconds
from tq.worker.context import CURRENT, AttemptContext
from tq.worker.durable.loop_timers import has_scope_deadline
from tq.worker.durable.suspension import ActiveWait

FINAL_EVENTS: Final = sorted(FINAL_STATE_NAMES | {"purged", "group_ended", "group_purged"})
"""The events that mean that a task or group has finished."""
FAILURE_EVENTS: Final = ("failed", "timed_out")
POLL_S_MIN: Final = 0.02
POLLS_PER_TIMEOUT: Final = 50  # How many times the deadline is checked during a timeout in which no event arrives.
DURABLE_POLL_S: Final = 0.25  # How often a durable task checks whether it should be suspended.


class _PollOver(Exception):
    """Returns control to a durable task that is still waiting, so that it can be suspended."""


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
        self._unfinished = {handle.id: handle for handle in unique_handles if handle.error is None}
        self._timeout = timeout
        self._poll_s = None if timeout is None else max(timeout / POLLS_PER_TIMEOUT, POLL_S_MIN)
        self._deadline_ms: int | None = None  # Set when the wait begins.
        self._now_ms: Callable[[], int] | None = None  # The clock of the deadline, which is set with it.
        self._events: Any = None  # The subscription to task events, or None if a new one is needed.
        self._poller: StatePoller | None = None  # Replaces the subscription if the API key does not allow one.
        self._notices = Notices()
        self._is_durable = False  # Whether the caller is a task with a step history.
        self._has_recorded_children = False  # Whether the tasks have been listed for the caller's cleanup.
        self._poll_ends_ms = 0  # When a durable task next checks whether it should be suspended.
        # A suspended durable task is woken when one of these tasks finishes. Each value tells whether cancelling the
        # durable task also cancels that task, which here happens only through `wait_for_cleanup`.
        self._awaited = {to_bytes("id", task_id): False for task_id in self._unfinished}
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

    def next_ended(self) -> TaskHandle[T] | None:
        """Block until another task has finished and return its handle, or return None if no task is left."""
        return run_effects(self._next_finished(lambda: self._app.client))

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

    async def _anext_finished(self) -> TaskHandle[T] | None:
        """Wait until another task has finished and return its handle, or return None if no task is left."""
        # There is no app if no handles were given.
        if self._app is None:
            return None
        try:
            client: Any = self._app.async_client
        except InvalidState:  # Outside `async with app`, run the blocking form of this method in a thread.
            return await call_in_thread(self.next_ended)
        return await arun_effects(self._next_finished(lambda: client))

    # ---- Shared helpers ------------------------------------------------------------------------------

    def _next_in_place(self) -> Effects[TaskHandle[T] | None]:
        """Return the next finished task's handle without suspending the caller, which a task may not wait for."""
        if not self._ready and self._unfinished and (context := find_slot_holder(self._timeout)) is not None:
            ids = [*self._unfinished]
            with suppress(NotFound):  # After this read, no lagging node reports a finished task as unfinished.
                yield from client_call(self._app, Client.get, ids[0], parts=0, linearizable=True)
            for id in select_finished(ids, (yield from client_call(self._app, Client.states, ids))):
                self._mark_finished(id)
            if not self._ready:
                refuse_wait(context, "wait for unfinished tasks with `as_completed()`")
        return (yield from Effect(self.next_ended, self._anext_finished))

    def _next_finished(self, get_client: Callable[[], Any]) -> Effects[TaskHandle[T] | None]:
        """Wait until ``_ready`` has a finished handle and return it, or return None if no task is left."""
        while not self._ready and self._unfinished:
            if self._poller is not None:
                for id in (yield from self._poller.poll([*self._unfinished], self._poll_s)):
                    self._mark_finished(id)
                self._check_time()
            elif self._events is None:
                yield from self._start_watching(get_client())
            else:
                try:
                    event = yield Effect(lambda: next(self._events, None), lambda: anext(self._events, None))
                    if event is not None and event.kind in FAILURE_EVENTS and event.id in self._unfinished:
                        yield from self._show_failures(event.id)
                    self._on_event(event)
                except Backpressure:
                    self._events = None  # The events were not read in time, so subscribe again.
        if self._ready:
            return self._ready.popleft()
        if self._events is not None:
            yield Effect(self._events.close, self._events.close)
        return None

    def _start_watching(self, client: Any) -> Effects[None]:
        """Subscribe to task events and only then read the current states, so that no completion is missed."""
        self._start_timeout(client)
        if self._poll_s is None and not self._app.has_client_override and is_embedded(self._app.brokers):
            self._poll_s = CHECK_INTERVAL_MS / 1000
        if (yield from self._may_subscribe()):
            is_script = CURRENT.get(None) is None and not self._app.has_client_override
            kinds = [*FINAL_EVENTS, *FAILURE_EVENTS] if is_script else FINAL_EVENTS
            subscribe = partial(client.events, timeout=self._poll_s, kind=kinds)
            with suppress(PermissionDenied):
                self._events = yield Effect(subscribe, subscribe)
        if self._events is None:
            self._poller = StatePoller(self._app)
        ids = [*self._unfinished]
        for id in select_finished(ids, (yield from client_call(self._app, Client.states, ids))):
            self._mark_finished(id)

    def _show_failures(self, id: str) -> Effects[None]:
        if self._notices.is_enabled and self._notices.may_follow(id, SteadyClock().monotonic_ms()):
            with suppress(NotFound, BrokerUnavailable):  # The wait continues, and reports an outage itself.
                task = yield from client_call(self._app, Client.get, id, parts=PART_HISTORY)
                if not task.ended:
                    self._notices.show_failures(task, self._app.brokers)

    def _may_subscribe(self) -> Effects[bool]:
        """Return False inside a task whose API key lacks ``read``. The broker would log each refusal as a warning."""
        if CURRENT.get(None) is not None:
            return "read" in (yield from client_call(self._app, Client.who_am_i)).permissions
        return True

    def _next_durable(self, context: AttemptContext) -> Effects[TaskHandle[T] | None]:
        """Return the next finished task's handle inside a durable task, or None if no task is left.

        Each returned handle is recorded in the step history, so that a replay yields the same order. The end of the
        iteration and the handles of rejected submissions are not recorded, because they do not depend on timing.

        If an earlier run recorded which task finished next, that task's handle is returned without waiting. If the
        earlier run recorded only the start of the wait (``is_open``), this run continues the wait with the same
        deadline.
        """
        is_exhausted = not (self._ready or self._unfinished)
        if is_exhausted or (self._ready and self._ready[0].error is not None):
            # There is nothing to wait for or to record. Yielding an `Effect` runs its first function in blocking code,
            # and its second function in a coroutine.
            return (yield Effect(self.next_ended, self._anext_finished))  # type: ignore[no-any-return]
        operation = DurableOperation(context, "as_completed", self._key)
        is_recorded = yield from operation.begin()
        if operation.has_outcome:  # An earlier run timed out here, and `replay` raises that error again.
            operation.replay()
        step_log = operation.step_log
        self._is_durable = True
        self._now_ms = lambda: step_log.log_ms  # The deadline is on the cluster's clock, so that replays share it.
        self._poll_s = DURABLE_POLL_S
        if is_recorded:
            self._deadline_ms = operation.ends_ms
            if not operation.is_open:
                return self._pop_replayed(to_text(operation.ids[0]))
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
            # Register the awaited tasks, the deadline, and whether a trio or anyio timeout surrounds the wait.
            with step_log.waits.awaiting(ActiveWait(self._awaited, self._deadline_ms, has_scope_deadline())):
                while not (yield from retry_during_outages(step_log, self._poll)):
                    step_log.waits.suspend_if_idle()
        handle = self._ready.popleft()
        ids = [to_bytes("id", handle.id)]
        operation.append(step_record.encode_tasks(operation.key, operation.name, ids, None, self._deadline_ms))
        return handle

    def _poll(self) -> Effects[bool]:
        """Wait for at most one poll interval, and return whether a task has finished.

        If one has, its handle is put back at the front of ``_ready``, from where the caller takes it.
        """
        try:
            self._ready.appendleft((yield Effect(self.next_ended, self._anext_finished)))
        except _PollOver:  # The interval has passed without a finished task.
            return False
        except BrokerUnavailable:
            self._events = None  # The next poll subscribes again.
            raise
        return True

    def _pop_replayed(self, id: str) -> TaskHandle[T]:
        """Return the handle of task ``id`` during a replay, and stop waiting for that task.

        The step history shows that an earlier run yielded this task next. This run may or may not have seen the task
        finish yet, so the handle is in either ``_ready`` or ``_unfinished``.
        """
        handle = self._unfinished.pop(id, None)
        # `_awaited` lists the tasks whose end wakes this task if it is suspended.
        self._awaited.pop(to_bytes("id", id), None)
        if handle is None:
            handle = next(ready_handle for ready_handle in self._ready if ready_handle.id == id)
            self._ready.remove(handle)
        return handle

    def _start_timeout(self, client: Any) -> None:
        """Set the deadline on first use. A ``tq.testing`` client supplies its own virtual clock."""
        if self._timeout is not None and self._now_ms is None:
            self._now_ms = (getattr(client, "clock", None) or SteadyClock()).monotonic_ms
            self._deadline_ms = self._now_ms() + round(self._timeout * 1000)

    def _mark_finished(self, id: str) -> None:
        self._ready.append(self._unfinished.pop(id))
        del self._awaited[to_bytes("id", id)]

    def _on_event(self, event: TaskEvent | None) -> None:
        """Process a task event, or None after a poll interval without events.

        Raises ``WaitTimeout`` if the deadline has passed or no further event can arrive.
        """
        if event is not None and event.kind in FINAL_EVENTS and event.id in self._unfinished:
            self._mark_finished(event.id)
        elif event is None and self._poll_s is None:  # The event stream has ended.
            raise WaitTimeout(
                f"as_completed() would wait forever: {self._describe_unfinished()}, and no further events will arrive. "
                "Check that a worker serves the task type and queue."
            )
        if not self._events.complete:  # Events were lost, so the caller must subscribe and read all states again.
            self._events = None
        self._check_time()

    def _check_time(self) -> None:
        """End a wait that has found no finished task, if its deadline or a durable task's poll interval has passed."""
        if self._ready:
            return
        if self._deadline_ms is not None and self._now_ms is not None and self._now_ms() >= self._deadline_ms:
            raise WaitTimeout(f"as_completed() timed out after {self._timeout:g} s: {self._describe_unfinished()}")
        if self._timeout is None:
            raise_if_unserved(self._app.brokers)
        if self._is_durable and self._is_poll_over():
            raise _PollOver  # Return to the durable wait, which checks whether to suspend the task.

    def _is_poll_over(self) -> bool:
        """Return True once per poll interval, which is when a durable task checks whether to suspend itself.

        The interval is measured on the clock instead of by a pause in the events. Otherwise, a steady flow of events
        about other tasks could postpone the check forever.
        """
        assert self._now_ms is not None
        is_over = self._now_ms() >= self._poll_ends_ms
        if is_over:
            self._poll_ends_ms = self._now_ms() + round(DURABLE_POLL_S * 1000)
        return is_over

    def _describe_unfinished(self) -> str:
        return (
            "1 task has not finished"
            if len(self._unfinished) == 1
            else f"{len(self._unfinished)} tasks have not finished"
        )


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
