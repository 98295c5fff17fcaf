"""Protects cleanup calls from a cancelled scope of trio or anyio, which would cancel everything that they await."""

import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

lazy import anyio

from tq.attempt.state import AttemptState
from tq.util.event_loop import current_loop_library


def is_in_cancelled_scope() -> bool:
    scopes: Any = sys.modules.get("trio" if current_loop_library() == "trio" else "anyio")
    return scopes is not None and scopes.current_effective_deadline() == -math.inf


@contextmanager
def shield(context: AttemptState) -> Iterator[None]:
    """Protect the block from the enclosing scopes, until the worker stops the attempt."""
    waits = context.side_state.blocked_waits
    with anyio.CancelScope(shield=True) as scope:
        wait: Any = _Shield(scope if current_loop_library() == "trio" else None)
        waits.append(wait)
        try:
            yield
        finally:
            waits.remove(wait)


class _Shield:
    """Lifts a shield when its attempt is cancelled. No shield stops the cancellation of an asyncio task."""

    def __init__(self, trio_scope: Any) -> None:
        self._scope = trio_scope
        self._token = None if trio_scope is None else sys.modules["trio"].lowlevel.current_trio_token()

    def wake(self) -> None:
        if self._token is not None:
            self._token.run_sync_soon(setattr, self._scope, "shield", False)
