"""The context variables of the running task and step. They are here because the client's loggers need them too."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final

CURRENT_CONTEXT: Final[ContextVar[Any]] = ContextVar("tq_current")
"""``tq.worker.context.CURRENT``, for the modules below ``Context``."""
CURRENT_STEP: Final[ContextVar[Callable[[], bytes] | None]] = ContextVar("tq_step", default=None)
"""A function that computes the ID of the running step. It is lazy because few steps need their ID."""
REPLAYED_STEP_LOG: Final[ContextVar[object]] = ContextVar("tq_replayed_step_log", default=None)
"""The step log of the durable task whose function is running. Worker middleware runs outside that function."""
OWN_STEP_LOG: Final[ContextVar[Any]] = ContextVar("tq_own_step_log", default=None)
"""The step log of the call of a task function to which the caller belongs. A later call has another one."""


FROZEN_CLOCK_MS: Final[ContextVar[int | None]] = ContextVar("tq_frozen_clock", default=None)
"""The time that ``now()`` returns inside ``unrecorded_clock``, or None for the current time."""


CURRENT_TRY: Final[ContextVar[int]] = ContextVar("tq_try", default=0)
"""The number of failed tries of the running step."""


def is_in_durable_function() -> bool:
    """Return whether the caller runs in a durable task's function, outside a step, so that replays repeat it."""
    step_log = getattr(CURRENT_CONTEXT.get(None), "step_log", None)
    return step_log is not None and REPLAYED_STEP_LOG.get() is step_log and CURRENT_STEP.get() is None


def omit_rehearsed_write() -> bool:
    """Return whether the caller must omit its write, because only tq's rehearsal of an error has led to it."""
    step_log = OWN_STEP_LOG.get()
    if step_log is None or step_log.context is not CURRENT_CONTEXT.get(None) or CURRENT_STEP.get() is not None:
        return False
    return bool(step_log.omit_write())


@contextmanager
def unrecorded_logging() -> Iterator[None]:
    """Treat a block in which tq logs a line as the inside of a step, because a replay may not log that line.

    A log handler may submit a task. A replay would pause if the step history recorded that.
    """
    is_in_task_function = CURRENT_STEP.get() is None and CURRENT_CONTEXT.get(None) is not None
    token = CURRENT_STEP.set(_get_task_id) if is_in_task_function else None
    try:
        yield
    finally:
        if token is not None:
            CURRENT_STEP.reset(token)


def is_logging_unrecorded() -> bool:
    """Return whether only ``unrecorded_logging`` keeps the step history from recording the caller's operations."""
    return CURRENT_STEP.get() is _get_task_id


def _get_task_id() -> bytes:
    id: bytes = CURRENT_CONTEXT.get().id_bytes
    return id


def note_task_read(now_ms: Callable[[], int], *, is_unfinished: bool, id: str | None = None) -> None:
    """Tell a draining worker that the calling task has read other tasks' states. ``id`` is set for a single task."""
    context = CURRENT_CONTEXT.get(None)
    if context is not None and context.draining and id != context.id:
        context.note_task_read(now_ms(), is_unfinished=is_unfinished)


@contextmanager
def unrecorded_clock(at_ms: int | None = None) -> Iterator[None]:
    """Keep ``now()`` from storing readings in a block whose callbacks, such as validators, differ between runs.

    ``at_ms`` freezes the clock, so that a validator still accepts an outcome that was stored at that time.
    """
    token, time_token = REPLAYED_STEP_LOG.set(None), FROZEN_CLOCK_MS.set(at_ms or FROZEN_CLOCK_MS.get())
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            REPLAYED_STEP_LOG.reset(token)
            FROZEN_CLOCK_MS.reset(time_token)


def may_be_replayed() -> bool:
    """Return whether the running task has a step history.

    An error that depends on the clock or on another task's declaration must not arise there, because a replay could
    then fail where the first run has succeeded.
    """
    context = CURRENT_CONTEXT.get(None)
    return context is not None and context.step_log is not None


_worker_checks: Final[list[Callable[[], bool]]] = []


@contextmanager
def running_as_worker(is_active: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Mark this process as a worker during the block, so that a step that is called outside any task raises an error.

    The error is raised only if ``is_active`` returns True at the time of the call. A test that runs a worker in its own
    process can use that to keep calling steps as ordinary functions.
    """
    _worker_checks.append(is_active)
    try:
        yield
    finally:
        _worker_checks.remove(is_active)


def is_worker() -> bool:
    """Return whether the caller is inside an active ``running_as_worker`` block."""
    return any(is_active() for is_active in tuple(_worker_checks))
