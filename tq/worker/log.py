"""The worker's own log, and the lines that tasks add to it.

The application may configure structlog for its own lines. The worker's lines keep their original configuration.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import structlog

from tq.model.enums import FAIL
from tq.observability import log_bridge, log_setup
from tq.protocol.outcomes import Said, with_log
from tq.system import RealClock
from tq.worker.attempts.log_capture import Logged
from tq.worker.attempts.outcomes import ELSEWHERE
from tq.worker.context import CURRENT, Context
from tq.worker.durable.writer import NeedsUpgrade

NAME = "tq.worker"
NAMES_MAX = 10
_CLOCK = RealClock()


class _Kept:
    log: Any = None
    mirror: Callable[[int, str, int], None] | None = None


def set_up(level: str, format_: str, raw: log_setup.Raw | None = None) -> None:
    """Configure logging in a worker or in one of its child processes, before the application is imported."""
    log_setup.configure(level, format_, facts, raw, heard)
    log_bridge.hear(level, admit, keep)


def mirror_to(write: Callable[[int, str, int], None]) -> None:
    """Also pass each kept line to ``write``, with the attempt's fence and its count of unreported drops."""
    _Kept.mirror = write


def facts() -> dict[str, str]:
    """Return the fields that identify the current task, if there is one."""
    context = CURRENT.get(None)
    return {} if context is None else _named(context)


def _named(context: Context) -> dict[str, str]:
    return {"id": context.id, "type": context.type}


def admit(_values: Mapping[str, Any]) -> bool:
    """Count a line of the current task, and return whether its rate limit allows the line to be written."""
    context = CURRENT.get(None)
    if context is None:
        return True
    is_admitted = _logged(context).admit(_CLOCK.wall_ms())
    if is_admitted:
        tell_left_out(context)
    return is_admitted


def keep(values: Mapping[str, Any]) -> None:
    """Add a line to the last lines of the current task."""
    context = CURRENT.get(None)
    if context is None:
        return
    logged = _logged(context)
    line = logged.keep(_CLOCK.wall_ms(), values)
    if _Kept.mirror is not None:
        _Kept.mirror(context.fence, line, logged.left_out)


def heard(values: Mapping[str, Any]) -> bool:
    """Count and keep a line. See ``tq.observability.log_setup.Heard``."""
    is_admitted = admit(values)
    keep(values)
    return is_admitted


def _logged(context: Context) -> Logged:
    logged = context.logged
    if logged is None:
        logged = context.aside.logged = Logged()
    return logged


def with_last_lines(context: Context, said: Said) -> Said:
    """Return the outcome of a finished attempt, with its last lines if it failed."""
    log_setup.flush_printed()
    logged = context.logged
    if logged is None:
        return said
    tell_left_out(context)
    if said[0] in (FAIL, ELSEWHERE):
        error, *rest = said[1]
        return said[0], [with_log(error, logged.lines()), *rest]
    return said


def tell_put_off(context: Context, why: NeedsUpgrade) -> None:
    get_log().warning("task postponed until tq is upgraded", **_named(context), reason=str(why))


def tell_unused(context: Context) -> None:
    """Of a function that has completed: what it did in vain, and perhaps did anew each time. None was called when the
    workflow has ended that it returned."""
    names = context.memory.unused if context.memory is not None and context.codec is not None else []
    if names:
        get_log().warning(
            "task completed without replaying some stored steps",
            **_named(context),
            steps=names[:NAMES_MAX],
            hint="either the task's code changed, or these steps get different arguments on each run",
        )


def tell_twins(context: Context, name: str) -> None:
    get_log().warning(
        "concurrent step calls could swap results on replay",
        **_named(context),
        step=name,
        hint="calls with equal arguments returned different results. Give each call its own key with `step(key=...)`.",
    )


def tell_timed(context: Context) -> None:
    get_log().warning(
        "task cannot be suspended inside an event loop timeout",
        **_named(context),
        hint="the task occupies its slot while it waits. Pass the timeout to the wait, as in `.aresult(timeout=...)`.",
    )


def tell_left_out(context: Context, count: int = 0) -> None:
    """Report the lines that the rate limit dropped. ``count`` adds those of a child process that was killed."""
    if context.logged is not None:
        count += context.logged.take_left_out()
    if count:
        log = get_log().error if "error" in log_setup.chosen() else get_log().warning  # Visible at every log level.
        # Outside the task's context, this line is not subject to the limit that it reports.
        contextvars.Context().run(
            log, "task exceeded the log rate limit, lines dropped", **_named(context), left_out=count
        )


def get_log() -> Any:
    return structlog.get_logger(NAME) if _Kept.log is None else _Kept.log


@contextmanager
def kept() -> Iterator[None]:
    """As it is configured now."""
    _Kept.log = structlog.get_logger(NAME).bind()
    try:
        yield
    finally:
        _Kept.log = None
