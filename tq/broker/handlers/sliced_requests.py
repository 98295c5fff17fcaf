"""Completes a retry or purge by ID whose tasks are too large for one log entry.

The state machine skips the remaining tasks once an entry has read its limit of bytes. They are proposed again until
all are processed. Each slice's operation ID is derived from the previous one, so a resent request gets the same stored
responses and repeats nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final

from tq import limits
from tq.broker.core.deferred_replies import ResultCallback
from tq.errors import Backpressure, TqError, from_wire

SLICES_MAX: Final = 256  # Tasks that remain after this many slices keep their BACKPRESSURE error.

ProposeSlice = Callable[[bytes, list[bytes], Callable[[object, int], None]], None]
"""Proposes the command for an operation ID and a list of task IDs. Its result has ``[state, error]`` for each task."""


def propose_in_slices(propose: ProposeSlice, operation: bytes, ids: list[bytes], done: ResultCallback) -> None:
    """Propose a command for ``ids`` in as many entries as it needs, and pass the combined result to ``done``."""
    items: list[Any] = [None] * len(ids)

    def start(operation: bytes, positions: list[int], number: int) -> None:
        def on_applied(result: Any, index: int) -> None:
            if isinstance(result, TqError):
                done(result, index)
                return
            for position, item in zip(positions, result, strict=True):
                items[position] = item
            skipped = [position for position in positions if _was_skipped(items[position])]
            if not skipped or number == SLICES_MAX:
                done(items, index)
                return
            try:
                start(blake2b(operation, digest_size=limits.ID_BYTES).digest(), skipped, number + 1)
            except TqError:  # The leader is overloaded. The skipped tasks' errors tell the caller to send them again.
                done(items, index)

        propose(operation, [ids[position] for position in positions], on_applied)

    start(operation, list(range(len(ids))), 1)


def _was_skipped(item: list[Any]) -> bool:
    _state, wire_error = item
    error = wire_error and from_wire(wire_error)
    return isinstance(error, Backpressure) and error.retry_after == 0
