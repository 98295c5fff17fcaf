"""Raises ``Stopped`` in place of an error that a rehearsal (``blocks.py``) raises outside its steps.

Such an error does not pass through tq, so ``sys.monitoring`` is the only way to replace it. Its callback is installed
only during those rehearsals, and ignores every exception that is raised in another context.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import CodeType
from typing import Final

from tq.util.interrupt_safe import new_lock

Substitute = Callable[[BaseException], None]
"""Receives each exception as it is raised, and replaces it by raising another."""

_UNASSIGNED_TOOL_IDS: Final = (3, 4)  # The others belong to debuggers, coverage tools, profilers and optimizers.
_SUBSTITUTE: Final[ContextVar[Substitute | None]] = ContextVar("tq_substitute", default=None)
_lock: Final = new_lock()
_users: Final[set[object]] = set()
_tool_ids: Final[list[int]] = []


@contextmanager
def substituting(substitute: Substitute) -> Iterator[None]:
    """Pass the exceptions of the current context to ``substitute``, unless other tools occupy ``sys.monitoring``."""
    token = _SUBSTITUTE.set(substitute)
    try:
        with _lock:
            _users.add(substitute)
            if not _tool_ids:
                _install()
        yield
    finally:
        with _lock:
            _users.discard(substitute)
            if _tool_ids and not _users:
                sys.monitoring.free_tool_id(_tool_ids.pop())
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            _SUBSTITUTE.reset(token)


def _install() -> None:
    monitoring = sys.monitoring
    tool_id = next((each for each in _UNASSIGNED_TOOL_IDS if monitoring.get_tool(each) is None), None)
    if tool_id is not None:
        monitoring.use_tool_id(tool_id, "tq")
        _tool_ids.append(tool_id)
        monitoring.register_callback(tool_id, monitoring.events.RAISE, _on_raise)
        monitoring.set_events(tool_id, monitoring.events.RAISE)


def _on_raise(_code: CodeType, _offset: int, error: BaseException) -> None:
    if (substitute := _SUBSTITUTE.get()) is not None:
        substitute(error)
