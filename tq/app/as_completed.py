"""``as_completed``, which yields handles in the order in which their tasks finish.

A single event subscription serves all handles. Each task's state is read once, and no further request is sent until a
task finishes.

A durable task records the order in its step history, so that a replay yields the same order. It is suspended while it
waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Generic, Self, TypeVar

from tq.app.async_bridge import call_in_thread
from tq.app.durable.await_tasks import current_durable_context
from tq.app.durable.context import SUSPEND_POLL_MS, has_loop_timeout, record_seen_errors, replay_outcome, to_timeout_ms
from tq.app.durable.effects import flush_step_log
from tq.app.durable.step_call import DurableOperation
from tq.app.durable.step_keys import digest
from tq.app.effects import Effect, Effects, arun_effects, run_effects
from tq.app.handle import TaskHandle
from tq.client.clock import SteadyClock
from tq.client.ids import to_bytes, to_text
from tq.client.models import TaskEvent
from tq.errors import Backpressure, InvalidRequest, InvalidState, WaitTimeout
from tq.model import step_record
from tq.model.enums import FINAL_STATE_NAMES
from tq.util.event_loop import current_loop_library
from tq.worker.context import Context, waiting_for_tasks
from tq.worker.durable.suspension import ActiveWait, WaitTracker

T = TypeVar("T")

FINAL_EVENTS: Final = sorted(FINAL_STATE_NAMES | {"purged", "group_ended", "group_purged"})
"""Events after which a task or a group has ended."""
POLL_S_MIN: Final = 0.02
POLLS_PER_TIMEOUT: Final = 50  # at the clock, where nothing happens until a time-out is over


class Completed(Generic[T]):
    """The iterator that ``as_completed`` returns. It supports both ``for`` and ``async for``."""

    def __init__(self, handles: Iterable[TaskHandle[T]], timeout: float | None) -> None:
        found = list(dict.fromkeys(handles))
        for one in found:
            if not isinstance(one, TaskHandle):
                raise InvalidRequest.of("a handle", one, "must be a handle from `submit()` or `app.handle(id)`")
        self._ready = deque(handle for handle in found if handle.error is not None)  # there is no task behind it
        self._unfinished = {handle.id: handle for handle in found if handle.error is None}
        self._timeout = timeout
        self._poll_s = None if timeout is None else max(timeout / POLLS_PER_TIMEOUT, POLL_S_MIN)
        self._deadline_ms: int | None = None
        self._now_ms: Callable[[], int] | None = None
        self._events: Any = None
        self._waits: WaitTracker | None = None  # of a function that remembers
        self._key = digest(b"next\0", *sorted(to_bytes("id", id) for id in self._unfinished))
        apps = {id(handle.app): handle.app for handle in found}
        if len(apps) > 1:
            raise InvalidRequest("as_completed() received handles from several apps. Call it once for each app.")
        self._app: Any = next(iter(apps.values()), None)

    # ---- threads -------------------------------------------------------------------------------------

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TaskHandle[T]:
        """Raises WaitTimeout."""
        function = None if current_loop_library() else current_durable_context()
        with waiting_for_tasks():
            found = self.next_ended() if function is None else run_effects(self._next_durable(function))
        if found is None:
            raise StopIteration
        return found

    def next_ended(self) -> TaskHandle[T] | None:
        """The next one; None: there is no other."""
        while not self._ready and self._unfinished:
            client = self._app.client
            if self._events is None:
                self._start_timeout(client)
                self._events = client.events(timeout=self._poll_s, kind=FINAL_EVENTS)
                self._collect_finished(client.states([*self._unfinished]))
                continue
            try:
                self._on_event(next(self._events, None))
            except Backpressure:
                self._events = None  # they were not read in time: begin again
        if self._ready:
            return self._ready.popleft()
        if self._events is not None:
            self._events.close()
        return None

    # ---- coroutines ----------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TaskHandle[T]:
        """Raises WaitTimeout."""
        function = current_durable_context()
        with waiting_for_tasks():
            found = await (self._anext_finished() if function is None else arun_effects(self._next_durable(function)))
        if found is None:
            raise StopAsyncIteration
        return found

    async def _anext_finished(self) -> TaskHandle[T] | None:
        if self._app is None:
            return None
        try:
            client: Any = self._app.async_client
        except InvalidState:  # outside of ``async with app``
            return await call_in_thread(self, "next_ended")  # type: ignore[no-any-return]
        while not self._ready and self._unfinished:
            if self._events is None:
                self._start_timeout(client)
                self._events = await client.events(timeout=self._poll_s, kind=FINAL_EVENTS)
                self._collect_finished(await client.states([*self._unfinished]))
                continue
            try:
                self._on_event(await anext(self._events, None))
            except Backpressure:
                self._events = None  # they were not read in time: begin again
        if self._ready:
            return self._ready.popleft()
        if self._events is not None:
            await self._events.close()
        return None

    # ---- both ----------------------------------------------------------------------------------------

    def _next_durable(self, context: Context) -> Effects[TaskHandle[T] | None]:
        """In a function that remembers."""
        is_over = not (self._ready or self._unfinished)
        if is_over or (self._ready and self._ready[0].error is not None):
            return (yield Effect(self.next_ended, self._anext_finished))  # type: ignore[no-any-return]
        one = DurableOperation(context, "as_completed", self._key)
        yield from record_seen_errors(one)
        is_known = one.find_record()
        if one.has_outcome:  # by a time-out
            yield from replay_outcome(one)
        memory = one.step_log
        self._waits, self._now_ms, self._poll_s = memory.waits, lambda: memory.log_ms, SUSPEND_POLL_MS / 1000
        if is_known:
            self._deadline_ms = one.ends_ms
            if not one.is_open:
                return self._pop_replayed(to_text(one.ids[0]))
        elif (for_ms := to_timeout_ms(self._timeout)) is not None and self._deadline_ms is None:
            memory.append(step_record.encode_tasks(one.key, one.name, [], for_ms, is_open=True))
            yield flush_step_log(memory)
            self._deadline_ms = memory.stored_ms + for_ms
        ids = dict.fromkeys([to_bytes("id", id) for id in self._unfinished], False)
        with one, memory.waits.awaiting(ActiveWait(ids, self._deadline_ms, has_loop_timeout())):
            found: TaskHandle[T] = yield Effect(self.next_ended, self._anext_finished)
        memory.append(step_record.encode_tasks(one.key, one.name, [to_bytes("id", found.id)], None, self._deadline_ms))
        return found

    def _pop_replayed(self, id: str) -> TaskHandle[T]:
        """Which a run before this one got."""
        handle = self._unfinished.pop(id, None)
        if handle is None:
            handle = next(one for one in self._ready if one.id == id)
            self._ready.remove(handle)
        return handle

    def _start_timeout(self, client: Any) -> None:
        """A client of the test kit has a clock of its own."""
        if self._timeout is not None and self._now_ms is None:
            self._now_ms = (getattr(client, "clock", None) or SteadyClock()).monotonic_ms
            self._deadline_ms = self._now_ms() + round(self._timeout * 1000)

    def _collect_finished(self, states: list[str | None]) -> None:
        """Those that have ended before, or are gone."""
        for id, state in zip([*self._unfinished], states, strict=True):
            if state is None or state in FINAL_STATE_NAMES:
                self._mark_finished(id)

    def _mark_finished(self, id: str) -> None:
        self._ready.append(self._unfinished.pop(id))

    def _on_event(self, event: TaskEvent | None) -> None:
        """None: nothing has happened for a while. Raises WaitTimeout."""
        if event is not None and event.kind in FINAL_EVENTS and event.id in self._unfinished:
            self._mark_finished(event.id)
        elif self._deadline_ms is not None and self._now_ms is not None and self._now_ms() >= self._deadline_ms:
            raise WaitTimeout(f"as_completed() timed out after {self._timeout:g} s: {self._describe_unfinished()}")
        elif self._waits is not None:
            self._waits.suspend_if_idle()
        elif event is None and self._timeout is None:
            raise WaitTimeout(
                f"as_completed() would wait forever: {self._describe_unfinished()}, and no further events will arrive. Check that a "
                "worker serves the task type and queue."
            )
        if not self._events.complete:
            self._events = None

    def _describe_unfinished(self) -> str:
        return (
            "1 task has not finished"
            if len(self._unfinished) == 1
            else f"{len(self._unfinished)} tasks have not finished"
        )


def as_completed(handles: Iterable[TaskHandle[T]], *, timeout: float | None = None) -> Completed[T]:
    """Iterate over task handles in the order in which their tasks finish, successfully or not.

    Each handle is yielded once. Tasks that have already finished come first.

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
