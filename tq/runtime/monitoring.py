"""Shares one tool ID of ``sys.monitoring`` among tq's listeners, because Python has only two unassigned IDs."""

import atexit
import sys
import threading
from collections.abc import Callable
from types import CodeType
from typing import Any, Final

_UNASSIGNED_TOOL_IDS: Final = (4, 3)  # Hypothesis needs 3. The others belong to debuggers, profilers and the like.
_tool_ids: Final[list[int]] = []
_lock: Final = threading.Lock()
_listeners: Final[dict[int, tuple[Callable[..., None], ...]]] = {}


def find_tool_id() -> int | None:
    """Return tq's tool ID, or None if other tools occupy ``sys.monitoring``."""
    if not _tool_ids:
        with _lock:
            free = [each for each in _UNASSIGNED_TOOL_IDS if sys.monitoring.get_tool(each) is None]
            if free and not _tool_ids:
                sys.monitoring.use_tool_id(free[0], "tq")
                atexit.register(sys.monitoring.clear_tool_id, free[0])  # The listeners' modules are cleared next.
                _tool_ids.append(free[0])
    return next(iter(_tool_ids), None)


def listen(event: int, listener: Callable[[CodeType, int, Any], None]) -> bool:
    """Call ``listener`` at an exception event in any thread from now on. Return False if there is no tool ID.

    The listeners are called in the order in which they were added. A listener can replace the exception by raising.
    At the recursion limit, the call itself raises. Do not use ``EXCEPTION_HANDLED``, which Python then repeats forever.
    """
    if listener in _listeners.get(event, ()):
        return True
    if (tool_id := find_tool_id()) is None:
        return False
    with _lock:
        listeners = _listeners[event] = tuple(dict.fromkeys([*_listeners.get(event, ()), listener]))

        def call_all(code: CodeType, offset: int, error: BaseException) -> None:
            for each in listeners:
                each(code, offset, error)

        sys.monitoring.register_callback(tool_id, event, call_all if len(listeners) > 1 else listener)
        sys.monitoring.set_events(tool_id, sys.monitoring.get_events(tool_id) | event)
    return True
