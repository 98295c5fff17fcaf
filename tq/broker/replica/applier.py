"""Applies committed log entries to the state machine in order, and checkpoints the store.

Invariants:

- Every node, including the leader, applies the entry's encoded bytes. No response is sent before its entry is applied
  on this node.
- Reads see the applied index. The checkpointed index is the last one that the store has made durable. Entries advance
  the former, and a checkpoint brings the latter up to it.
- An exception from the state machine indicates a bug or corruption. It propagates and stops the node before any
  response to that entry is sent.
- A full LMDB map is not the entry's fault. The store rolls back to its checkpoint and grows, and the entries since then
  are replayed. Their results are discarded, because they were already delivered.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

import attrs

from tq import limits
from tq.statemachine.apply import StateMachine
from tq.statemachine.results import ApplyResult
from tq.store.store import Store, StoreFull
from tq.store.txn import ReadTxn


class LogEntry(Protocol):
    @property
    def index(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def data(self) -> bytes: ...


@attrs.frozen
class ApplierStatistics:
    applied_index: int
    checkpointed_index: int
    entries: int
    checkpoints: int
    checkpoint_last_ms: float
    checkpoint_max_ms: float
    replays: int


class Applier:
    """Owns the state machine and advances it through the log."""

    def __init__(
        self,
        store: Store,
        new_machine: Callable[[], StateMachine],
        read_log: Callable[[int, int], Iterable[LogEntry]],
        monotonic_s: Callable[[], float],
        on_applied: Callable[[LogEntry, ApplyResult | None], None],
    ) -> None:
        """Create the state machine at the store's checkpoint.

        Args:
            new_machine: Creates a state machine on the store's open transaction.
            read_log: Returns the entries from the first index up to, but excluding, the second.
            on_applied: Called after each entry, with None as the result of an entry that has no commands.
        """
        self.store = store
        self.machine = new_machine()
        self.applied_index = store.checkpointed_index
        self._new_machine = new_machine
        self._read_log = read_log
        self._monotonic_s = monotonic_s
        self._on_applied = on_applied
        # The remaining attributes are only reported as statistics.
        self._entry_count = 0
        self._checkpoint_count = 0
        self._checkpoint_last_ms = 0.0
        self._checkpoint_max_ms = 0.0
        # How often a full store had to be enlarged, which requires applying recent entries again.
        self._replay_count = 0

    @property
    def txn(self) -> ReadTxn:
        """The state at the applied index."""
        return self.store.txn

    def apply(self, entries: Iterable[LogEntry]) -> None:
        """Apply the entries that are not applied yet, and checkpoint if the open transaction has grown too large."""
        for entry in entries:
            index = entry.index
            if index <= self.applied_index:
                continue
            assert index == self.applied_index + 1, (
                f"gap in the log: entry {index} arrived after entry {self.applied_index}"
            )
            applied = self._apply(entry)
            self.applied_index = index
            self._entry_count += 1
            self._on_applied(entry, applied)
            if self.store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES_MAX:
                self.checkpoint()

    def checkpoint(self) -> bool:
        """Make the store durable at the applied index. Return False if it already was."""
        if self.applied_index == self.store.checkpointed_index:
            return False
        started_s = self._monotonic_s()
        try:
            self.store.checkpoint(self.applied_index)
        except StoreFull:  # The commit itself needs free pages.
            self._grow_and_replay()
            self.store.checkpoint(self.applied_index)
        duration_ms = (self._monotonic_s() - started_s) * 1000
        self._checkpoint_count += 1
        self._checkpoint_last_ms = duration_ms
        self._checkpoint_max_ms = max(self._checkpoint_max_ms, duration_ms)
        return True

    def on_state_replaced(self) -> None:
        """Continue after this node has installed a snapshot from the leader, which replaced the store's contents.

        The state machine is created again from the store, and the applied index jumps to the snapshot's index.
        """
        assert self.store.checkpointed_index >= self.applied_index, "the snapshot is older than the applied state"
        self.machine = self._new_machine()
        self.applied_index = self.store.checkpointed_index

    def statistics(self) -> ApplierStatistics:
        return ApplierStatistics(
            self.applied_index,
            self.store.checkpointed_index,
            self._entry_count,
            self._checkpoint_count,
            self._checkpoint_last_ms,
            self._checkpoint_max_ms,
            self._replay_count,
        )

    def _apply(self, entry: LogEntry) -> ApplyResult | None:
        """Apply a log entry and return its result, or None for an empty entry. Grow a full store and retry."""
        if not entry.data:
            return None
        try:
            return self.machine.apply(entry.index, entry.data)
        except StoreFull:
            self._grow_and_replay()
            return self.machine.apply(entry.index, entry.data)

    def _grow_and_replay(self) -> None:
        """Enlarge the store after it has become full, and restore the state at the applied index.

        LMDB's memory map can grow only between transactions. The changes since the last checkpoint are therefore rolled
        back, and their log entries are applied again. The results are discarded, because they were already delivered.
        """
        self._replay_count += 1
        self.store.rollback()
        self.store.grow()
        self.machine = self._new_machine()
        for entry in self._read_log(self.store.checkpointed_index + 1, self.applied_index + 1):
            if entry.data:
                self.machine.apply(entry.index, entry.data)
