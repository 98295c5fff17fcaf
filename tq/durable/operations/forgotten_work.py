"""Stops a task that forgets work: a coroutine that it never awaits, or a workflow that it never uses.

Python frees such an object as soon as nothing can use it, however the code is spelled. Each call of a task function and
each try of a step has a ``Ledger`` of those drops, which is checked before every operation and at the call's end.

- A coroutine counts, unless an exception may have kept it from running. That covers failures, suspensions and cancelled
  branches.
- A workflow counts, unless an exception has ended a function that may have held it, or it was an alternative: another
  workflow that existed during its life is used after its creation. Until the last such workflow is freed, the drop is
  only a suspect.
- A statement that only creates the object offers no choice, so the task stops at that line. So does one that
  calls a function whose variable has held the only workflow, or one from the function's last line.
- What the cycle collector frees does not count, because it runs at arbitrary times and in other tasks.
"""

from __future__ import annotations  # noqa: TID253 - A field's type must stay unloaded.

import sys
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from inspect import CO_COROUTINE, CORO_CREATED, getcoroutinestate, iscoroutinefunction, markcoroutinefunction
from itertools import islice
from types import CodeType, CoroutineType, FrameType
from typing import Any, Final, NamedTuple, Self

from tq.attempt.programming_errors import MISPLACED
from tq.calls.definition import DeferredResult
from tq.durable.context import CURRENT, DurableContext
from tq.durable.operations.wrong_calls import pause_until_deploy, refuse
from tq.durable.replay.branches import current_asyncio_tasks
from tq.errors import InvalidState
from tq.runtime import dropped_objects
from tq.runtime.frames import (
    caller_frame,
    caller_locations,
    frame_of,
    frame_running,
    frames_from,
    location_of,
    module_of,
    variables_of,
)
from tq.runtime.monitoring import listen
from tq.util.event_loop import current_loop_task
from tq.util.running_task import CURRENT_STEP, is_in_durable_function
from tq.verdicts import Fatal, Stopped
lazy from tq.durable.replay.call_sites import CallSite, current_site

CALLERS_MAX: Final = 8  # Through this many functions, a workflow can be returned to the statement that discards it.
NESTING_MAX: Final = 4  # How deep in collections and coroutines an exception can leave work behind.
SMALL_ITEMS_MAX: Final = 16  # A larger collection is searched only if its first or last item is work.
_LOOP_ENDS: Final = (StopIteration, StopAsyncIteration)
_HOLDERS: Final = frozenset(map(id, (list, tuple, dict, set, deque, CoroutineType)))  # A class may be unhashable.

type _Coroutine = CoroutineType[Any, Any, Any]
type _Calls = tuple[tuple[int, int], ...]  # For each caller, the ID of its code and the offset of its call.


class DiscardedWorkflow(InvalidState, Fatal):
    """A task has forgotten work. An automatic retry would only repeat the task's earlier effects."""

    __module__ = "tq.app.workflows.discarded"  # Task errors store this path.


class _Origin(NamedTuple):
    site: CallSite | None
    calls: _Calls
    codes: tuple[CodeType, ...] = ()  # The code of each caller.

    def is_last_statement_under(self, frame: FrameType) -> bool:
        """Return whether the function that the frame is calling has created the object on its last line."""
        index = self.calls.index(location_of(frame))
        return 0 < index <= len(self.codes) and dropped_objects.is_on_last_line(
            self.codes[index - 1], self.calls[index - 1][1]
        )

    def is_discarded_by(self, frame: FrameType) -> bool:
        """Return whether the frame is discarding the result of the expression that has created the object."""
        offset = next((offset for code_id, offset in self.calls if code_id == id(frame.f_code)), None)
        if offset is None or not dropped_objects.is_discarding(frame):
            return False
        return dropped_objects.is_in_statement(frame, offset)


class _Drop(NamedTuple):
    name: str
    message: str
    site: CallSite | None
    is_wait: bool = False  # No history can depend on such a skipped wait, because earlier releases refused it too.


_LEDGER: Final[ContextVar[Ledger | None]] = ContextVar("tq_ledger", default=None)


class Ledger:
    """The work that one call of a task function or one try of a step has created. Enter it around that call."""

    is_open = True
    drop: _Drop | None = None  # The first work that is certain to be forgotten.
    count = 0  # The number of workflows so far, which serves as the clock.
    last_use = 0
    error_count = 0  # How often an exception has reached the function's own code.
    has_submitted = False

    def __init__(self, context: DurableContext, function: object) -> None:
        self.context, self.function, self.step = context, function, CURRENT_STEP.get()
        self.unused: dict[int, Prepared] = {}
        self.candidates: dict[weakref.ref[Any], int] = {}  # The numbers of the existing, unsubmitted workflows.
        self.suspects: list[tuple[int, _Drop]] = []  # Each has the value of `count` at its drop.
        self.raising: dict[int, tuple[int, int]] = {}  # By the ID of the code, the location at which it last raised.
        self.codes: dict[int, tuple[CodeType, bool]] = {}
        self.origins: dict[_Calls, _Origin] = {}
        self.coroutines: dict[weakref.ref[_Coroutine], None] = {}

    def __enter__(self) -> Self:
        _install()
        self._token = _LEDGER.set(self)
        return self

    def __exit__(self, *_exception: object) -> None:
        self.is_open = False
        self.unused.clear()
        try:
            _LEDGER.reset(self._token)
        except ValueError:  # The garbage collector closes an abandoned coroutine in another context.
            pass
        del self._token

    def is_own(self, code: CodeType) -> bool:
        """Return whether running code is in the function's top-level package."""
        if id(code) not in self.codes:  # The entry keeps the code alive, so that no other code can get its ID.
            self.codes[id(code)] = code, self.is_own_module(module_of(frame_running(code)))
        return self.codes[id(code)][1]

    def is_own_module(self, module: str) -> bool:
        return module.partition(".")[0] == str(getattr(self.function, "__module__", "")).partition(".")[0]

    def check(self, *, is_end: bool = False) -> None:
        """Stop the task if it has forgotten work."""
        if self.drop is None and self.suspects:
            count, drop = self.suspects[0]
            if is_end or count < min(self.candidates.copy().values(), default=sys.maxsize):
                self.drop, self.suspects = drop, []
        if self.drop is not None and self.step is CURRENT_STEP.get() and _is_enforced(self.context):
            _stop(self.context, self.drop)
            self.drop = None

    def check_end(self, result: object) -> None:
        """Stop the task if the call, which has returned ``result``, has forgotten work or still holds all of it."""
        if (prepared := _find_prepared(result)) is not None:
            prepared.submit()
        elif self.unused:
            _leave_behind(result, coroutines=False)  # The serializer explains how to return it.
        if not (self.unused or self.coroutines or self.suspects or self.drop):
            return
        if self.drop is None and self.unused and not self.has_submitted and not any(self._list_branches().values()):
            self.drop = [*self.unused.values()][-1].describe()
        if self.drop is None and self.coroutines:
            self.drop = self._find_unstarted()
        step_log = self.context.step_log
        if self.step is not None or step_log is None or step_log.unwinding is None:
            self.check(is_end=True)

    def suspect(self, prepared: Prepared) -> None:
        """Note a drop, unless the same uses would excuse it as the previous one."""
        if all(count < self.count for count, _drop in self.suspects[-1:]):
            self.suspects.append((self.count, prepared.describe()))

    def note_use(self, number: int) -> None:
        """Excuse the workflows to which the one with this number has been preferred."""
        self.last_use = self.count
        while any(count >= number for count, _drop in self.suspects[-1:]):
            del self.suspects[-1:]  # Unlike `pop`, this works if another thread has taken the last one.

    def follows_errors(self, coroutine: _Coroutine) -> bool:
        """Return whether it is certain that the function's own code has seen no exception during a coroutine's life."""
        label = coroutine.__name__
        return self.error_count == (label.error_count if isinstance(label, _Dated) else 0)

    def _find_unstarted(self) -> _Drop | None:
        """Return a step or wait whose coroutine still exists, but can no longer run."""
        existing = [each for reference in list(self.coroutines) if (each := reference()) is not None]
        if not (unstarted := [each for each in existing if _is_unstarted(each) and self.follows_errors(each)]):
            return None
        branches = self._list_branches()
        # An unfinished branch may hold any coroutine, and may be about to receive its cancellation.
        forgotten = (each for each in unstarted if (not branches[each] if each in branches else not branches))
        return next((_describe_coroutine(each) for each in forgotten), None)

    def _list_branches(self) -> dict[object, bool]:
        """Return whether each unfinished asyncio task that the call has started is being cancelled, by coroutine."""
        own = [task for task in current_asyncio_tasks() if task.get_context().get(_LEDGER) is self]
        return {task.get_coro(): task.cancelling() > 0 for task in own if task is not current_loop_task()}


def check_forgotten() -> None:
    """Stop the running task before an operation if the calling function or step has forgotten work."""
    if (ledger := _LEDGER.get()) is not None and (ledger.drop or ledger.suspects) and ledger is _find_ledger():
        ledger.check()


def stop_at_skipped_wait(name: str, message: str) -> None:
    """Stop the running task, if any, because it is continuing as if it had waited for ``name``."""
    if (context := CURRENT.get(None)) is not None and context.channel is not None and _is_enforced(context):
        _stop(context, _Drop(name, message, current_site(), is_wait=True))


def _find_ledger() -> Ledger | None:
    ledger = _LEDGER.get()
    return ledger if ledger is not None and ledger.context is CURRENT.get(None) else None


def _is_enforced(context: DurableContext) -> bool:
    """Return whether the task's code is running for real. A mistake in its work must not keep it from its cleanup."""
    log = context.step_log
    if log is None or context.cancelled:
        return not context.cancelled
    if log.is_rehearsal or log.is_stopping or log.is_closed or log.sequencer.is_stopped:
        return False
    return log.unwinding is None or log.unwinding.is_cancelled


def _counts(context: DurableContext, ledger: Ledger | None, frame: FrameType, *, is_bare: bool) -> bool:
    """Return whether the frame's drop of unused work can stop the task. ``is_bare`` means by its own statement."""
    if dropped_objects.is_collecting() or not _is_enforced(context):
        return False
    if ledger is None:  # The code is middleware or a low-level handler, whose end tq does not check.
        return is_bare
    if not ledger.is_open or (not is_bare and ledger.raising.get(id(frame.f_code)) == location_of(frame)):
        return False
    # A history that 0.15.0 or earlier began may already depend on any other drop.
    return is_bare or (log := context.step_log) is None or log.history.has_shields or not log.is_rerun


def _stop_at_line(context: DurableContext, ledger: Ledger | None, frame: FrameType, drop: _Drop) -> None:
    try:
        if ledger is None or ledger.step is CURRENT_STEP.get():
            _stop(context, drop)
            return
    except (Stopped, InvalidState) as error:
        dropped_objects.raise_after_statement(frame, error.with_traceback(None))
    if ledger is not None:
        ledger.drop = ledger.drop or drop


def _stop(context: DurableContext, drop: _Drop) -> None:
    step_log = context.step_log
    if step_log is None:
        error = DiscardedWorkflow(drop.message + (f" ({drop.site})" if drop.site else ""), detail={MISPLACED: True})
        if context.channel is None:
            raise error
        context.stop_with(error)  # An `except Exception` block would skip the rest of its work, and hide the mistake.
    is_replayed = CURRENT_STEP.get() is None and step_log.is_durable
    if (not is_replayed) if step_log.history.is_strict else drop.is_wait:
        pause_until_deploy(context, drop.name, drop.message, drop.site)
    refuse(context, drop.name, drop.message, drop.site, is_discarded=True)


@cache
def _install() -> None:
    if dropped_objects.UNAWAITED.is_available():
        listen(sys.monitoring.events.RAISE, _on_raise)
        listen(sys.monitoring.events.RERAISE, _on_raise)
        listen(sys.monitoring.events.PY_UNWIND, _on_unwind)
        dropped_objects.watch_collections()
        dropped_objects.watch_unawaited(_on_unawaited)


# ---- Workflows ---------------------------------------------------------------------------------------


class Prepared:
    """Follows the life of one workflow that the application has built. ``call`` is the code that has returned it."""

    __slots__ = ("_call", "_candidate", "_context", "_is_submitted", "_ledger", "_name", "_number", "_origin", "_watch")

    def __init__(self, workflow: object, call: str, name: str) -> None:
        self._number, self._candidate, self._watch, self._is_submitted = 0, None, None, False
        self._ledger: Ledger | None = None
        if (context := CURRENT.get(None)) is None:
            return
        _install()
        self._context, self._call, self._name = context, call, name
        self._watch = weakref.ref(workflow, self._on_drop)
        calls = caller_locations(3, CALLERS_MAX)
        ledger = self._ledger = _find_ledger()
        if ledger is None or not ledger.is_open:
            self._origin = _Origin(current_site(), calls)
            return
        if calls not in ledger.origins:
            codes = tuple(frame.f_code for frame in islice(frames_from(caller_frame(3)), len(calls)))
            ledger.origins[calls] = _Origin(current_site(), calls, codes)
        self._origin = ledger.origins[calls]
        self._number = ledger.count = ledger.count + 1
        self._candidate = weakref.ref(workflow, ledger.candidates.pop)
        ledger.unused[self._number], ledger.candidates[self._candidate] = self, self._number

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """Count a pickle or deep copy as a submission, because tq cannot follow it."""
        self.submit()
        return type(None), ()

    def extend(self) -> None:
        """Note that the workflow has become part of another one. It can still be chosen instead of that one."""
        self.excuse()
        if (ledger := self._ledger or _find_ledger()) is not None:
            ledger.note_use(self._number)

    def submit(self) -> None:
        ledger = self._ledger or _find_ledger()
        if ledger and self._is_submitted and ledger.last_use == ledger.count and not ledger.suspects:
            return  # One submission reads the workflow many times.
        self.extend()
        self._withdraw()
        if ledger is not None:
            ledger.has_submitted, self._is_submitted = True, ledger is self._ledger

    def close(self) -> None:
        self.excuse()
        self._withdraw()

    def excuse(self) -> bool:
        """Let the workflow be freed, and return whether that would have counted."""
        watch, self._watch = self._watch, None
        if self._ledger is not None:
            self._ledger.unused.pop(self._number, None)
        return watch is not None

    def describe(self, function: str | None = None) -> _Drop:
        submit = "call its `submit()` method"
        fix = submit.capitalize() if self._ledger and self._ledger.step else f"Return it from the task, or {submit}"
        hint = f" `{self._call[1:]}` does not change the existing workflow." if self._call[0] == "." else ""
        message = (
            f"{function or self._context.type}() discards the workflow that `{self._call}(...)` returns, so that "
            f"workflow never runs. {fix}.{hint} If it is not needed, call its `close()` method."
        )
        return _Drop(self._name, message, self._origin.site)

    def _withdraw(self) -> None:
        if self._ledger is not None and self._candidate is not None:
            self._ledger.candidates.pop(self._candidate, None)
            self._candidate = None

    def _on_drop(self, _reference: object) -> None:
        ledger, frame = self._ledger, caller_frame()
        is_bare = self._origin.is_discarded_by(frame) and CURRENT.get(None) is self._context
        is_counted = _counts(self._context, ledger, frame, is_bare=is_bare)
        if not dropped_objects.is_collecting():
            self.excuse()
        if is_counted and is_bare:
            _stop_at_line(self._context, ledger, frame, self.describe(frame.f_code.co_name))
        elif is_counted and ledger is not None and ledger.last_use < self._number:
            ledger.suspect(self)
            if self._is_lost_by_call(ledger, frame):
                _stop_at_line(self._context, ledger, frame, self.describe())

    def _is_lost_by_call(self, ledger: Ledger, frame: FrameType) -> bool:
        """Return whether one call, which is a statement, has created and freed the workflow without a choice."""
        # An event loop also discards what it calls, and must not receive the error.
        if location_of(frame) not in self._origin.calls or not ledger.is_own_module(module_of(frame)):
            return False
        has_alternative = any(reference() is not None for reference in list(ledger.candidates))
        return dropped_objects.will_discard(frame) and (
            not has_alternative or self._origin.is_last_statement_under(frame)
        )


def _find_prepared(value: object) -> Prepared | None:
    return getattr(value, "_prepared", None) if issubclass(type(value), DeferredResult) else None


# ---- Coroutines --------------------------------------------------------------------------------------
# A coroutine has no attributes of its own, and its weak references are cleared before Python reports it. What tq knows
# about it is therefore attached to its `__name__`.


class _Dated(str):
    """The name of a coroutine, with the ledger's ``error_count`` at its creation."""

    __slots__ = ("error_count",)

    error_count: int


class _Label(_Dated):
    """The name of a step's or wait's coroutine."""

    __slots__ = ("is_step", "origin")

    is_step: bool
    origin: _Origin


class _LeftBehind(str):
    """The name of a coroutine that an exception may have kept from running."""

    __slots__ = ()


def require_await(coroutine: Any, name: str, caller: FrameType, *, is_step: bool = False) -> None:
    """Name the coroutine of a step or wait, and note the line at which the frame ``caller`` has created it."""
    _install()
    label = _Label(name)
    site = CallSite(module_of(caller), caller.f_code.co_filename, caller.f_lineno)
    label.is_step, label.origin = is_step, _Origin(site, (location_of(caller),))
    coroutine.__name__, coroutine.__qualname__ = label, name
    label.error_count = 0 if (ledger := _find_ledger()) is None else ledger.error_count
    if ledger is not None and ledger.is_open and ledger.step is None:
        ledger.coroutines[weakref.ref(coroutine, ledger.coroutines.pop)] = None


def dates_coroutines[C: type](cls: C) -> C:
    """Keep a task's earlier errors from excusing the coroutines of a class's public methods."""
    for name, method in list(vars(cls).items()):
        if not name.startswith("_") and iscoroutinefunction(method):
            setattr(cls, name, _date_results(method))
    return cls


def _date_results(method: Callable[..., _Coroutine]) -> Callable[..., _Coroutine]:
    @wraps(method)
    def create(*args: Any, **kwargs: Any) -> _Coroutine:
        coroutine = method(*args, **kwargs)
        if (ledger := _LEDGER.get()) is not None and ledger.error_count:
            label = coroutine.__name__ = _Dated(coroutine.__name__)
            label.error_count = ledger.error_count
        return coroutine

    return markcoroutinefunction(create)


def _is_unstarted(coroutine: _Coroutine) -> bool:
    return getcoroutinestate(coroutine) == CORO_CREATED and type(coroutine.__name__) is not _LeftBehind


def _describe_coroutine(coroutine: _Coroutine) -> _Drop:
    name, label = coroutine.__qualname__.rpartition("<locals>.")[2], coroutine.__name__
    is_step = isinstance(label, _Label) and label.is_step
    message = (
        f"{f'step {name}' if is_step else f'`{name}()`'} was never awaited, so it did not run. Write `await "
        f"{name}(...)` in an `async def` function. If it is not needed, call the coroutine's `close()` method."
    )
    if isinstance(label, _Label):
        return _Drop(name, message, label.origin.site, is_wait=not is_step)
    return _Drop(name, message, current_site())


def _on_unawaited(coroutine: _Coroutine) -> None:
    context, label = CURRENT.get(None), coroutine.__name__
    if context is None or type(label) is _LeftBehind or (own_frame := frame_of(coroutine)) is None:
        return
    ledger, frame = _find_ledger(), caller_frame(2)
    # Whatever a durable function awaits can contain steps. Elsewhere, a library's own leak is not the task's mistake.
    if (module := module_of(own_frame)) == "unittest.mock":  # `AsyncMock` also makes coroutines of plain methods.
        return
    if module_of(frame) == "asyncio.events" and frame.f_code.co_name == "cancel":  # A timer was to start it.
        _leave_behind(coroutine)
        return
    if not (module.partition(".")[0] == "tq" or (ledger and ledger.is_own_module(module)) or is_in_durable_function()):
        return
    is_bare = isinstance(label, _Label) and label.origin.is_discarded_by(frame)
    is_certain = is_bare or ledger is None or ledger.follows_errors(coroutine)
    is_certain |= not isinstance(label, _Label) and dropped_objects.is_dropping_result(frame)
    if is_certain and _counts(context, ledger, frame, is_bare=is_bare):
        drop = _describe_coroutine(coroutine)
        if dropped_objects.is_discarding(frame):
            _stop_at_line(context, ledger, frame, drop)
        elif ledger is not None:
            ledger.drop = ledger.drop or drop
    _leave_behind(coroutine)  # Its arguments are not forgotten by themselves.


# ---- Exceptions --------------------------------------------------------------------------------------
# A traceback keeps its frames' variables until any later time, so their work is excused while the exception passes. The
# function's own code can hold work in any object, so all existing work is excused there. Libraries catch exceptions all
# the time, so only the work in their variables is.


def _on_raise(code: CodeType, _offset: int, error: BaseException) -> None:
    if (ledger := _LEDGER.get()) is None or type(error) in _LOOP_ENDS:
        return
    frame = frame_running(code)
    ledger.raising[id(code)] = location_of(frame)  # The operands of the unfinished expression are freed next.
    if ledger.is_own(code):
        ledger.error_count += 1
    elif code.co_flags & CO_COROUTINE:
        for value in list(variables_of(frame).values()):
            if id(type(value)) in _HOLDERS:
                _leave_behind(value, workflows=False)


def _on_unwind(code: CodeType, _offset: int, _error: BaseException) -> None:
    if (ledger := _LEDGER.get()) is None:
        return
    ledger.raising.pop(id(code), None)
    if not ledger.unused:
        return
    if ledger.is_own(code):
        for prepared in list(ledger.unused.values()):
            prepared.excuse()
    else:
        for value in list(variables_of(frame_running(code)).values()):
            _leave_behind(value)


def _leave_behind(value: Any, depth: int = NESTING_MAX, *, coroutines: bool = True, workflows: bool = True) -> bool:
    """Excuse the work in a value, and return whether there was any."""
    cls = type(value)  # `isinstance` would evaluate a lazy proxy.
    if cls is CoroutineType:
        if not coroutines or not _is_unstarted(value):
            return False
        value.__name__ = _LeftBehind(value.__name__)
        if (frame := frame_of(value)) is not None:
            _leave_behind(list(variables_of(frame).values()), depth)
        return True
    if id(cls) not in _HOLDERS:
        return workflows and (prepared := _find_prepared(value)) is not None and prepared.excuse()
    if not depth or not value:
        return False

    def search(items: Any) -> bool:
        found = False
        for each in items:
            if workflows or id(type(each)) in _HOLDERS:
                found |= _leave_behind(each, depth - 1, coroutines=coroutines, workflows=workflows)
        return found

    items = value.values() if cls is dict else value
    try:
        if len(items) <= SMALL_ITEMS_MAX:
            return search(list(items))
        if not search([*islice(items, 1), *islice(items if cls is set else reversed(items), 1)]):
            return False
        search(list(items))
    except RuntimeError:  # Another thread is changing the collection.
        return False
    return True
