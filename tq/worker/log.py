"""The worker's own log, and what its handlers say in it. Users' modules may configure structlog for what they say; what
the worker says stays as it was told to write it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import structlog

from tq.protocol.outcomes import Said, with_log
from tq.words import FAIL
from tq.worker.attempts.logged import Logged
from tq.worker.attempts.outcomes import ELSEWHERE
from tq.worker.context import CURRENT, Context
from tq.worker.steps.writing import NeedsUpgrade
from tq.world import RealClock

NAME = "tq.worker"
NAMES_MAX = 10
_CLOCK = RealClock()


class _Kept:
    log: Any = None


def facts() -> dict[str, str]:
    """Which task speaks here, if one does; as the worker names it."""
    context = CURRENT.get(None)
    return {} if context is None else _named(context)


def _named(context: Context) -> dict[str, str]:
    return {"id": context.id, "type": context.type}


def heard(values: Mapping[str, Any]) -> bool:
    """See ``tq.logs.Heard``: kept with the attempt that says it, and bounded."""
    context = CURRENT.get(None)
    if context is None:
        return True
    logged = context.logged
    if logged is None:
        logged = context.aside.logged = Logged()
    is_taken = logged.add(_CLOCK.wall_ms(), values)
    if is_taken and logged.left_out:
        _tell_left_out(logged, context)
    return is_taken


def with_last_lines(context: Context, said: Said) -> Said:
    """The outcome of an attempt that has ended; a failure has what was logged last."""
    logged = context.logged
    if logged is None:
        return said
    if logged.left_out:
        _tell_left_out(logged, context)
    if said[0] in (FAIL, ELSEWHERE):
        error, *rest = said[1]
        try:
            lines = logged.lines()
        except Exception:  # noqa: BLE001 - users' objects, which cannot be shown
            return said
        return said[0], [with_log(error, lines), *rest]
    return said


def tell_put_off(context: Context, why: NeedsUpgrade) -> None:
    get_log().warning("a task waits for an upgrade", **_named(context), why=str(why))


def tell_unused(context: Context) -> None:
    """Of a function that has completed: what it did in vain, and perhaps did anew each time. None was called when the
    workflow has ended that it returned."""
    names = context.memory.unused if context.memory is not None and context.codec is not None else []
    if names:
        get_log().warning(
            "a function completed without steps that it had done before: its code is another one, or these have other "
            "arguments each time",
            **_named(context),
            steps=names[:NAMES_MAX],
        )


def tell_twins(context: Context, name: str) -> None:
    get_log().warning(
        "parallel branches of a function call a step with equal arguments and get different results, which a later run "
        "may swap: say what each call is known by, step(key=...)",
        **_named(context),
        step=name,
    )


def tell_timed(context: Context) -> None:
    get_log().warning(
        "a function keeps its slot while it waits, as the event loop has a time-out for that: give it to the wait, "
        "as in .aresult(timeout=...)",
        **_named(context),
    )


def _tell_left_out(logged: Logged, context: Context) -> None:
    count = logged.take_left_out()
    get_log().warning("a task logs too much, and lines were left out", **_named(context), left_out=count)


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
