"""Completes a retry or purge by ID whose tasks are too large for one log entry.

The state machine skips the remaining tasks once an entry has read its limit of bytes. They are proposed again until
all are processed. Each slice's operation ID is derived from the previous one, so a resent request gets the same stored
responses and repeats nothing.
"""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final

from tq import limits
from tq.broker.core.deferred_replies import ResultCallback
from tq.errors import Backpressure, BrokerUnavailable, NotLeader, TqError, from_wire

SLICES_MAX: Final = 256  # Tasks that remain after this many slices keep their BACKPRESSURE error.

ProposeSlice = Callable[[bytes, list[bytes], Callable[[object, int], None]], None]
"""Proposes the command for an operation ID and a list of task IDs. Its result has ``[state, error]`` for each task."""


def propose_in_slices(propose: ProposeSlice, operation: bytes, ids: list[bytes], done: ResultCallback) -> None:
    """Propose a command for ``ids`` in as many entries as it needs, and pass the combined result to ``done``."""
    _SlicedRequest(propose, ids, done).start(operation, list(range(len(ids))), 1)


class _SlicedRequest:
    def __init__(self, propose: ProposeSlice, ids: list[bytes], done: ResultCallback) -> None:
        self._propose = propose
        self._ids = ids
        self._done = done
        self._items: list[Any] = [None] * len(ids)

    def start(self, operation: bytes, positions: list[int], number: int) -> None:
        ids = [self._ids[position] for position in positions]
        self._propose(operation, ids, partial(self._on_applied, operation, positions, number))

    def _on_applied(self, operation: bytes, positions: list[int], number: int, result: Any, index: int) -> None:
        if isinstance(result, NotLeader) and number > 1:  # That error would mean that nothing was applied.
            result = BrokerUnavailable("the leader changed after part of the request was applied", retry_after=0)
        if isinstance(result, TqError):
            self._done(result, index)
            return
        for position, item in zip(positions, result, strict=True):
            self._items[position] = item
        skipped = [position for position in positions if _was_skipped(self._items[position])]
        if not skipped or number == SLICES_MAX:
            self._done(self._items, index)
            return
        try:
            self.start(blake2b(operation, digest_size=limits.ID_BYTES).digest(), skipped, number + 1)
        except TqError:  # The leader is overloaded. The skipped tasks' errors tell the caller to send them again.
            self._done(self._items, index)


def _was_skipped(item: list[Any]) -> bool:
    _state, wire_error = item
    error = wire_error and from_wire(wire_error)
    return isinstance(error, Backpressure) and error.retry_after == 0
