"""Inspects the event loop to find out whether a durable task's coroutines are ready to run, working or blocked.

A coroutine, or *branch*, belongs to an attempt if its context variables contain the attempt's ``Context``. Step bodies
do not count, because they do not run on replay. Trio reports ready tasks to an instrument. Asyncio's standard loop
shows its ready callbacks. A loop that hides them is given a fixed number of iterations instead.
"""

import sys
import threading
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Iterator
from contextvars import Context as Variables
from itertools import takewhile
from types import FrameType
from typing import Any, Final, Protocol

from tq.runtime.asyncio_loop import ready_variables, running_loop, shows_ready_callbacks
from tq.runtime.asyncio_tasks import awaited_futures
from tq.runtime.coroutine_stacks import coroutine_frames, is_joining
from tq.runtime.frames import current_frames, module_of, receiver_of
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.util.running_task import CURRENT_CONTEXT, CURRENT_STEP

BUSY_TURNS_MAX: Final = 100  # A branch that never blocks delays each delivery by this many turns.
OPAQUE_TURNS: Final = 10
Callback = Callable[[], object]


class Event(Protocol):
    """The methods that ``trio.Event`` and ``asyncio.Event`` have in common."""

    def set(self) -> None: ...

    def wait(self) -> Awaitable[Any]: ...


class Loop(Protocol):
    """One run's view of its event loop. Only ``is_current`` and ``post`` may be called from other threads."""

    def is_current(self) -> bool:
        """Return whether the caller is running on this loop."""

    def is_alone(self) -> bool:
        """Return whether the caller is the only coroutine of the task function that is ready to run.

        An implementation may return False if it cannot tell.
        """

    def create_event(self) -> Event:
        """Return a new event of this loop's library, which is trio or asyncio."""

    def when_blocked(self, callback: Callback) -> None:
        """Call ``callback`` once none of the task function's coroutines is ready to run, because all are waiting."""

    def set_timer(self, seconds: float, callback: Callback) -> None:
        """Call ``callback`` after a delay. This replaces the previous timer."""

    def post(self, callback: Callback) -> None:
        """Schedule ``callback`` from any thread. Raises ``RuntimeError`` if the loop has closed."""

    def close(self) -> None:
        """Cancel the timer that ``set_timer`` set, and stop tracking the function's coroutines."""


def open_loop(context: object) -> Loop:
    """Return the running event loop, as seen by the run with this context."""
    return _TrioLoop(context) if current_loop_library() == "trio" else _AsyncioLoop(context)


def attempt_context_of(variables: Variables) -> object:
    """Return the ``Context`` of the task attempt to which a coroutine with these context variables belongs.

    Return None if the coroutine is inside a step's body. A replay does not run that body, so it must not count as part
    of the task function.
    """
    return variables.get(CURRENT_CONTEXT) if variables.get(CURRENT_STEP) is None else None


async def shielded(event: Event) -> None:
    """Wait for an event in a coroutine that has already been cancelled.

    Trio and anyio raise a cancellation again at every await, so the wait needs a shielded cancel scope there.
    """
    if current_loop_library() == "trio":
        with sys.modules["trio"].CancelScope(shield=True):
            await event.wait()
        return
    anyio: Any = sys.modules.get("anyio")
    # Plain asyncio raises a cancellation only once, so the wait needs no shield.
    if anyio is None:
        await event.wait()
        return
    with anyio.CancelScope(shield=True):
        await event.wait()


class _AsyncioLoop:
    """Detects on asyncio when none of a task function's coroutines is ready to run."""

    def __init__(self, context: object) -> None:
        self._asyncio: Any = sys.modules["asyncio"]
        self._loop = self._asyncio.get_running_loop()
        self._shows_ready = shows_ready_callbacks(self._loop)
        self._context = context
        # This object's callbacks run with empty context variables, so they are not mistaken for the task's own.
        self._variables = Variables()
        self._timer: Any = None  # The handle of the timer that `set_timer` set.

    def is_current(self) -> bool:
        return running_loop() is self._loop

    def is_alone(self) -> bool:
        """Return whether no other coroutine of this task function is ready to run, or False if that is unknown."""
        if not self._shows_ready:
            return False
        context = self._context
        for variables in ready_variables(self._loop):
            if variables.get(CURRENT_CONTEXT) is context and variables.get(CURRENT_STEP) is None:
                return False
        return True

    def create_event(self) -> Event:
        event: Event = self._asyncio.Event()
        return event

    def when_blocked(self, callback: Callback) -> None:
        """Call ``callback`` once no coroutine of the function is ready, or after a limited number of iterations."""
        iterations = BUSY_TURNS_MAX if self._shows_ready else OPAQUE_TURNS
        self._loop.call_soon(self._check, callback, iterations, context=self._variables)

    def _check(self, callback: Callback, iterations_left: int) -> None:
        """Call ``callback`` once no coroutine is ready, or after ``iterations_left``, because one may never block."""
        if iterations_left <= 1 or self.is_alone():
            callback()
        else:
            self._loop.call_soon(self._check, callback, iterations_left - 1, context=self._variables)

    def set_timer(self, seconds: float, callback: Callback) -> None:
        """Call ``callback`` after a delay. This replaces the previous timer."""
        # Closing only cancels the previous timer.
        self.close()
        self._timer = self._loop.call_later(seconds, callback, context=self._variables)

    def post(self, callback: Callback) -> None:
        self._loop.call_soon_threadsafe(callback, context=self._variables)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class _ReadyTasks:
    """A trio instrument that tracks which trio tasks are ready to run, for the attempts that have several.

    An instrument slows down every task on its loop, so it is installed only while there are such attempts.
    """

    def __init__(self) -> None:
        # The ready trio tasks of each tracked attempt, by its `Context`.
        self.ready_by_attempt: dict[object, set[Any]] = {}

    def task_scheduled(self, task: Any) -> None:
        """Add a trio task that has become ready to its attempt's set, if that attempt is tracked. Trio calls this."""
        tasks = self.ready_by_attempt.get(attempt_context_of(task.context))
        if tasks is not None:
            tasks.add(task)

    def before_task_step(self, task: Any) -> None:
        """Remove a trio task from its attempt's ready set, because it is about to run. Trio calls this."""
        tasks = self.ready_by_attempt.get(attempt_context_of(task.context))
        if tasks is not None:
            tasks.discard(task)


_trio_threads: Final = threading.local()  # Its `ready` is the instrument of the thread's trio loop.


class _TrioLoop:
    """Detects on trio when none of a task function's coroutines is ready to run."""

    def __init__(self, context: object) -> None:
        self._trio: Any = sys.modules["trio"]
        self._token = self._trio.lowlevel.current_trio_token()
        self._context = context
        self._instrument: _ReadyTasks | None = None  # Tracks which trio tasks are ready. It is installed on first use.
        self._timer: Any = None  # The cancel scope of the timer that `set_timer` set.

    def is_current(self) -> bool:
        try:
            return self._trio.lowlevel.current_trio_token() is self._token
        except RuntimeError:  # The caller is not running on trio.
            return False

    def is_alone(self) -> bool:
        """Return whether the caller is the task function's only trio task, with no nursery around it or inside it."""
        task = self._trio.lowlevel.current_task()
        parent = task.parent_nursery.parent_task
        # If the parent task belongs to the same attempt, the function opened the nursery in which the caller runs.
        return not task.child_nurseries and parent.context.get(CURRENT_CONTEXT) is not self._context

    def create_event(self) -> Event:
        event: Event = self._trio.Event()
        return event

    def when_blocked(self, callback: Callback) -> None:
        """Call ``callback`` from a background trio task, once none of the function's trio tasks is ready to run."""
        self._trio.lowlevel.spawn_system_task(self._wait_until_blocked, callback, self._watch())

    def _watch(self) -> bool:
        """Start tracking this function's ready tasks, and return False if they are tracked already.

        All task functions on one event loop share the instrument.
        """
        if self._instrument is not None:
            return False
        # The thread's instrument belongs to one trio loop, which the token identifies. A new loop gets a new one.
        if getattr(_trio_threads, "token", None) is not self._token:
            _trio_threads.token, _trio_threads.ready = self._token, _ReadyTasks()
        instrument = self._instrument = _trio_threads.ready
        instrument.ready_by_attempt[self._context] = set()
        self._trio.lowlevel.add_instrument(instrument)
        return True

    async def _wait_until_blocked(self, callback: Callback, is_newly_watched: bool) -> None:
        """Let other trio tasks run until none of this function's tasks is ready, and then call ``callback``.

        The wait also ends if ``close`` has stopped the tracking. A task may never block, so the iterations are limited.
        """
        if is_newly_watched:  # The instrument has missed the tasks that were already ready, so let them run first.
            await self._trio.lowlevel.checkpoint()
        for _ in range(BUSY_TURNS_MAX):
            if self._instrument is None or not self._instrument.ready_by_attempt[self._context]:
                break
            await self._trio.lowlevel.checkpoint()
        callback()

    def set_timer(self, seconds: float, callback: Callback) -> None:
        """Call ``callback`` after a delay, from a trio system task. This cancels the previous timer."""

        async def wait(scope: Any) -> None:
            with scope:
                await self._trio.sleep(seconds)
                callback()

        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._trio.CancelScope()
        self._trio.lowlevel.spawn_system_task(wait, self._timer)

    def post(self, callback: Callback) -> None:
        self._token.run_sync_soon(callback)

    def close(self) -> None:
        """Cancel the timer and stop tracking this function. The instrument is removed when nothing else uses it."""
        if self._timer is not None:
            self._timer.cancel()
        instrument, self._instrument = self._instrument, None
        if instrument is not None:
            del instrument.ready_by_attempt[self._context]
            if not instrument.ready_by_attempt:
                self._trio.lowlevel.remove_instrument(instrument)


# ---- Busy branches -----------------------------------------------------------------------------------
# Finds the concurrent branches of a durable task that are working, as opposed to waiting in one of tq's waits.
#
# A *branch* is a trio or asyncio task that runs part of the task function. Suspending a task interrupts a busy branch,
# and nothing would resume it until one of the durable waits ends. A branch that only waits for other branches, as in
# ``gather`` or at the end of a nursery, is not busy. Anything that this module does not recognize counts as busy, which
# merely delays the suspension.


_INVOKING_MODULE: Final = "tq.worker.executors.invoke"
_LIBRARIES: Final = ("tq.", "trio.", "asyncio.", "anyio.")
AGENT_MODULES: Final = ("pydantic_ai.", "pydantic_graph.", "asyncio.locks")
"""The modules in which the branches that coordinate an agent run are blocked while one of its tools waits.

Pydantic AI starts some branches directly on ``asyncio.Event.wait``, so they have no frame of its own.
"""
_LOOP_LIBRARIES: Final = ("trio", "asyncio", "anyio")
_PRIMITIVES: Final = frozenset(
    {
        "Barrier",
        "CapacityLimiter",
        "Condition",
        "Event",
        "Lock",
        "MemoryObjectReceiveStream",
        "MemoryObjectSendStream",
        "MemoryReceiveChannel",
        "MemorySendChannel",
        "Queue",
        "Semaphore",
        "StrictFIFOLock",
    }
)
"""The public classes of those libraries with which branches wait for each other."""


def find_busy_branch(
    context: object, waiting: Container[object], ignored_modules: tuple[str, ...] = (), *, ignores_locks: bool = False
) -> str | None:
    """Return the name of a function in which a branch is still working, or None if every branch is waiting.

    ``waiting`` contains the branches in a durable wait such as ``tq.sleep``. A branch is left out if the function in
    which it is blocked belongs to a module with one of the prefixes in ``ignored_modules``. With ``ignores_locks``, so
    is a branch that is waiting for a lock, semaphore, event or queue.
    """
    library = current_loop_library()
    if library is None:
        return None
    tasks = set(trio_branches(context) if library == "trio" else _asyncio_branches(context))
    for task in tasks:
        if task in waiting or task is current_loop_task():
            continue
        frames = task_frames(task)
        if not _is_joining(task, frames, tasks) and not (ignores_locks and _is_synchronizing(frames)):
            # Report the innermost frame of the user's code, or a library frame if there is no such frame.
            own_frames = user_frames(frames) or frames
            if not own_frames:
                return repr(task)
            if not module_of(own_frames[-1]).startswith(ignored_modules):
                return own_frames[-1].f_code.co_qualname
    return None


def are_all_blocked(
    context: object, waiting: Collection[Any], *, allows_locks: bool = True, must_be_branches: bool = True
) -> bool:
    """Return whether each branch is in ``waiting``, or waits for other branches directly or, if allowed, for a lock.

    ``waiting`` must not be empty. The caller must be on the branches' event loop, but need not be a branch.
    """
    branch = next(iter(waiting))
    tasks = set(trio_branches(context, branch) if _is_trio_task(branch) else _asyncio_branches(context)) - {None}
    return (tasks.issuperset(waiting) or not must_be_branches) and all(
        _is_joining(task, frames := task_frames(task), tasks) or (allows_locks and _is_synchronizing(frames))
        for task in tasks.difference(waiting)
    )


def task_frames(task: Any) -> list[FrameType]:
    """Return the frames of a trio or asyncio task, outermost first. A running task shows only that one."""
    return coroutine_frames(task.coro if _is_trio_task(task) else task.get_coro())


def is_handler_thread() -> bool:
    """Return whether the caller runs in the thread of a ``def`` task function, and not in a thread that it started.

    Only the function's own thread has the worker's code that invoked it (``_INVOKING_MODULE``) on its stack.
    """
    return any(module_of(frame) == _INVOKING_MODULE for frame in current_frames())


def user_frames(frames: list[FrameType]) -> list[FrameType]:
    """Return the frames that belong neither to tq nor to an event loop library."""
    return [frame for frame in frames if not module_of(frame).startswith(_LIBRARIES)]


def trio_branches(context: object, branch: Any = None) -> Iterator[Any]:
    """Return the trio tasks that run this attempt's function. ``branch`` is one of them, by default the caller."""
    root = branch or current_loop_task()
    while root.parent_nursery is not None and attempt_context_of(root.parent_nursery.parent_task.context) is context:
        root = root.parent_nursery.parent_task
    return with_descendants([root])


def with_descendants(tasks: Iterable[Any]) -> Iterator[Any]:
    """Yield these trio tasks and all of their descendants."""
    remaining = list(tasks)
    while remaining:
        task = remaining.pop()
        yield task
        remaining += [child for nursery in task.child_nurseries for child in nursery.child_tasks]


def _asyncio_branches(context: object) -> Iterator[Any]:
    """Yield the current asyncio task, and every task whose context variables show that it belongs to this attempt."""
    yield current_loop_task()
    for task in sys.modules["asyncio"].all_tasks():
        if attempt_context_of(task.get_context()) is context:
            yield task


def _is_trio_task(task: Any) -> bool:
    return hasattr(task, "parent_nursery")


def _is_joining(task: Any, frames: list[FrameType], tasks: Container[object]) -> bool:
    """Return whether a task with these frames is only waiting for other ``tasks`` to finish."""
    return is_joining(frames) or (not _is_trio_task(task) and _awaits_only(task, tasks))


def _is_synchronizing(frames: list[FrameType]) -> bool:
    """Return whether the library call in which a task is blocked is a method of a lock, semaphore, event or queue.

    Deeper calls do not count, because libraries also use these classes to wait for I/O.
    """
    calls = list(takewhile(lambda frame: _is_loop_library(module_of(frame)), reversed(frames)))
    # A task that was started directly on such a method can have a wrapper from the library around it.
    candidates = calls if len(calls) == len(frames) else calls[-1:]
    classes = [cls for frame in candidates for cls in type(receiver_of(frame)).__mro__]
    return any(cls.__name__ in _PRIMITIVES and _is_loop_library(cls.__module__) for cls in classes)


def _is_loop_library(module: str) -> bool:
    return module.partition(".")[0] in _LOOP_LIBRARIES


def _awaits_only(task: Any, tasks: Container[object]) -> bool:
    """Return whether an asyncio task is known to wait only for other ``tasks``."""
    futures = awaited_futures(task)
    return futures is not None and all(future in tasks or future.done() for future in futures)
