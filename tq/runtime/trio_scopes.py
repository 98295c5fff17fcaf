"""Lists the timeouts around a trio task."""

import math
from typing import Any, Final

lazy import trio

from tq.runtime.capability import Capability


def enclosing_timeouts(task: Any) -> list[Any] | None:
    """Return the cancel scopes with a deadline that can cancel a trio task, innermost first. None means unknown.

    The search ends at a shielded scope, because outer scopes cannot cancel through it.
    """
    return _enclosing_timeouts(task) if CANCEL_SCOPES.is_available() else None


def _enclosing_timeouts(task: Any) -> list[Any]:
    scopes, status = [], task._cancel_status
    while status is not None:
        if status._scope.deadline < math.inf:
            scopes.append(status._scope)
        status = None if status._scope.shield else status._parent
    return scopes


def _probe_cancel_scopes() -> bool:

    async def main() -> bool:
        hour_s = 3600
        with (
            trio.move_on_after(hour_s),
            trio.CancelScope(deadline=trio.current_time() + hour_s, shield=True) as outer,
            trio.CancelScope(),
            trio.move_on_after(hour_s) as inner,
        ):
            found = _enclosing_timeouts(trio.lowlevel.current_task())
        return found == [inner, outer]

    return trio.run(main)


CANCEL_SCOPES: Final = Capability(
    "list the timeouts around a trio task",
    "A replay waits for a trio timeout again. Only a timeout that encloses a wait when it starts prevents "
    "a suspension.",
    _probe_cancel_scopes,
)
