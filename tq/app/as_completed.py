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

from tq.app.async_bridge import in_thread
from tq.app.durable.await_tasks import gives_way
from tq.app.durable.context import LOOK_MS, goes_on, has_timeout, passing, timeout_ms
from tq.app.durable.effects import Act, Acts, arun, run, settling
from tq.app.durable.step_call import Operation
from tq.app.durable.step_keys import digest
from tq.app.handle import TaskHandle
from tq.client.clock import SteadyClock
from tq.client.ids import to_bytes, to_text
from tq.client.models import TaskEvent
from tq.errors import Backpressure, InvalidRequest, InvalidState, WaitTimeout
from tq.model import step_record
from tq.model.enums import END_NAMES
from tq.util.event_loop import loop_here
from tq.worker.context import Context, waiting
from tq.worker.durable.suspension import Awaited, Waits

T = TypeVar("T")

ENDS: Final = sorted(END_NAMES | {"purged", "group_ended", "group_purged"})
"""Events after which a task or a group has ended."""
LOOK_S_MIN: Final = 0.02
LOOKS: Final = 50  # at the clock, where nothing happens until a time-out is over


class Completed(Generic[T]):
    """The iterator that ``as_completed`` returns. It supports both ``for`` and ``async for``."""

    def __init__(self, handles: Iterable[TaskHandle[T]], timeout: float | None) -> None:
        found = list(dict.fromkeys(handles))
        for one in found:
            if not isinstance(one, TaskHandle):
                raise InvalidRequest.of("a handle", one, "must be a handle from `submit()` or `app.handle(id)`")
        self._ready = deque(handle for handle in found if handle.error is not None)  # there is no task behind it
        self._left = {handle.id: handle for handle in found if handle.error is None}
        self._timeout = timeout
        self._look_s = None if timeout is None else max(timeout / LOOKS, LOOK_S_MIN)
        self._end_ms: int | None = None
        self._now_ms: Callable[[], int] | None = None
        self._events: Any = None
        self._waits: Waits | None = None  # of a function that remembers
        self._key = digest(b"next\0", *sorted(to_bytes("id", id) for id in self._left))
        apps = {id(handle.app): handle.app for handle in found}
        if len(apps) > 1:
            raise InvalidRequest("as_completed() received handles from several apps. Call it once for each app.")
        self._app: Any = next(iter(apps.values()), None)

    # ---- threads -------------------------------------------------------------------------------------

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TaskHandle[T]:
        """Raises WaitTimeout."""
        function = None if loop_here() else gives_way()
        with waiting():
            found = self.next_ended() if function is None else run(self._next_of(function))
        if found is None:
            raise StopIteration
        return found

    def next_ended(self) -> TaskHandle[T] | None:
        """The next one; None: there is no other."""
        while not self._ready and self._left:
            client = self._app.client
            if self._events is None:
                self._begin(client)
                self._events = client.events(timeout=self._look_s, kind=ENDS)
                self._look(client.states([*self._left]))
                continue
            try:
                self._handle(next(self._events, None))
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
        function = gives_way()
        with waiting():
            found = await (self._anext_ended() if function is None else arun(self._next_of(function)))
        if found is None:
            raise StopAsyncIteration
        return found

    async def _anext_ended(self) -> TaskHandle[T] | None:
        if self._app is None:
            return None
        try:
            client: Any = self._app.async_client
        except InvalidState:  # outside of ``async with app``
            return await in_thread(self, "next_ended")  # type: ignore[no-any-return]
        while not self._ready and self._left:
            if self._events is None:
                self._begin(client)
                self._events = await client.events(timeout=self._look_s, kind=ENDS)
                self._look(await client.states([*self._left]))
                continue
            try:
                self._handle(await anext(self._events, None))
            except Backpressure:
                self._events = None  # they were not read in time: begin again
        if self._ready:
            return self._ready.popleft()
        if self._events is not None:
            await self._events.close()
        return None

    # ---- both ----------------------------------------------------------------------------------------

    def _next_of(self, context: Context) -> Acts[TaskHandle[T] | None]:
        """In a function that remembers."""
        is_over = not (self._ready or self._left)
        if is_over or (self._ready and self._ready[0].error is not None):
            return (yield Act(self.next_ended, self._anext_ended))  # type: ignore[no-any-return]
        one = Operation(context, "as_completed", self._key)
        yield from goes_on(one)
        is_known = one.is_known()
        if one.has_ended:  # by a time-out
            yield from passing(one)
        memory = one.memory
        self._waits, self._now_ms, self._look_s = memory.waits, lambda: memory.log_ms, LOOK_MS / 1000
        if is_known:
            self._end_ms = one.ends_ms
            if not one.is_open:
                return self._take(to_text(one.ids[0]))
        elif (for_ms := timeout_ms(self._timeout)) is not None and self._end_ms is None:
            memory.write(step_record.tasks(one.key, one.name, [], for_ms, is_open=True))
            yield settling(memory)
            self._end_ms = memory.stored_ms + for_ms
        ids = dict.fromkeys([to_bytes("id", id) for id in self._left], False)
        with one, memory.waits.awaiting(Awaited(ids, self._end_ms, has_timeout())):
            found: TaskHandle[T] = yield Act(self.next_ended, self._anext_ended)
        memory.write(step_record.tasks(one.key, one.name, [to_bytes("id", found.id)], None, self._end_ms))
        return found

    def _take(self, id: str) -> TaskHandle[T]:
        """Which a run before this one got."""
        handle = self._left.pop(id, None)
        if handle is None:
            handle = next(one for one in self._ready if one.id == id)
            self._ready.remove(handle)
        return handle

    def _begin(self, client: Any) -> None:
        """A client of the test kit has a clock of its own."""
        if self._timeout is not None and self._now_ms is None:
            self._now_ms = (getattr(client, "clock", None) or SteadyClock()).monotonic_ms
            self._end_ms = self._now_ms() + round(self._timeout * 1000)

    def _look(self, states: list[str | None]) -> None:
        """Those that have ended before, or are gone."""
        for id, state in zip([*self._left], states, strict=True):
            if state is None or state in END_NAMES:
                self._end(id)

    def _end(self, id: str) -> None:
        self._ready.append(self._left.pop(id))

    def _handle(self, event: TaskEvent | None) -> None:
        """None: nothing has happened for a while. Raises WaitTimeout."""
        if event is not None and event.kind in ENDS and event.id in self._left:
            self._end(event.id)
        elif self._end_ms is not None and self._now_ms is not None and self._now_ms() >= self._end_ms:
            raise WaitTimeout(f"as_completed() timed out after {self._timeout:g} s: {self._rest()}")
        elif self._waits is not None:
            self._waits.check_patience()
        elif event is None and self._timeout is None:
            raise WaitTimeout(
                f"as_completed() would wait forever: {self._rest()}, and no further events will arrive. Check that a "
                "worker serves the task type and queue."
            )
        if not self._events.complete:
            self._events = None

    def _rest(self) -> str:
        return "1 task has not finished" if len(self._left) == 1 else f"{len(self._left)} tasks have not finished"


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
