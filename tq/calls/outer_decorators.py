"""Rejects decorators that are applied above a task or step, where they cannot do their work.

tq's decorator runs first, so it cannot see them. It only notes the function's name. When a worker starts, that name
shows whether something else has wrapped the task or step since.
"""

import sys
from collections.abc import Callable
from typing import Any, Final, Literal

from tq.errors import ConfigError
from tq.util.event_loop import is_async_callable

Kind = Literal["task", "step"]
DECLARATIONS_MAX: Final = 10_000
WRAPPERS_MAX: Final = 16
_unchecked: Final[dict[tuple[str, str], tuple[Kind, type]]] = {}  # By module and qualified name.


def note_declaration(kind: Kind, declared: object) -> None:
    """Note a task or step for the next check. It must already have its function's name."""
    if len(_unchecked) < DECLARATIONS_MAX:
        _unchecked[declared.__module__, getattr(declared, "__qualname__", "")] = kind, type(declared)


def reject_outer_decorators() -> None:
    """Check the tasks and steps that have been declared since the last call, except those inside functions."""
    declarations = _unchecked.copy()
    _unchecked.clear()
    for (module, qualname), (kind, cls) in declarations.items():
        outer: Any = sys.modules.get(module)
        for name in qualname.split("."):
            outer = getattr(outer, "__dict__", {}).get(name)
        if problem := _find_problem(kind, cls, outer):
            raise ConfigError(
                f"a decorator of the {kind} {module}.{qualname} is above tq's decorator, where {problem}. "
                "Put tq's decorator on top."
            )


def _find_problem(kind: Kind, cls: type[Any], outer: Any) -> str | None:
    wrappers: list[Callable[..., Any]] = []
    for _ in range(WRAPPERS_MAX):
        if type(outer) is cls:
            break
        if type(outer) not in (staticmethod, classmethod):
            wrappers.append(outer)
        try:
            outer = object.__getattribute__(outer, "__wrapped__")  # Unlike `getattr`, this evaluates no lazy proxy.
        except AttributeError:
            return None
    if not wrappers or type(outer) is not cls:
        return None
    if kind == "task":
        return "workers never run it"
    if any(hasattr(wrapper, "cache_clear") for wrapper in wrappers) and not hasattr(outer.function, "cache_clear"):
        return "its cache makes a replay call other steps than the history has"
    if is_async_callable(outer.function) and not all(map(is_async_callable, wrappers)):
        return "it does not await the step, and so sees neither its result nor its errors"
    return None
