"""Applies committed log entries to the state machine in order, and checkpoints the store.

Invariants:

- Every node, including the leader, applies the entry's encoded bytes. No response is sent before its entry is applied
  on this node.
- Reads see the applied index. The checkpointed index is the last one that the store has made durable. Entries advance
  the former, and a checkpoint brings the latter up to it.
- Entries are applied while a checkpoint is being synced. The applier waits for the disk only if the next transaction
  reaches ``CHECKPOINT_DIRTY_BYTES_MAX`` in the meantime, which limits memory use.
- An exception from the state machine indicates a bug or corruption. It propagates and stops the node before any
  response to that entry is sent. The partly applied entry is never checkpointed.
- A full LMDB map is not the entry's fault. The store rolls back to its last commit and grows, and the entries since
  then are replayed. Their results are discarded, because they were already delivered.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

import attrs

from tq import limits
from tq.broker.core.background import BackgroundRunner
from tq.broker.replica.entry_failure import EntryFailed, apply_entry
from tq.statemachine.apply import StateMachine
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.statemachine.results import ApplyResult
from tq.store.store import Store, StoreFull, StoreStatistics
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
        background: BackgroundRunner,
        on_applied: Callable[[LogEntry, ApplyResult | None], None],
    ) -> None:
        """Create the state machine at the store's checkpoint.

        Args:
            new_machine: Creates a state machine on the store's open transaction.
            read_log: Returns the entries from the first index up to, but excluding, the second.
            background: Runs the syncs of checkpoints.
            on_applied: Called after each entry, with None as the result of an entry that has no commands.
        """
        self.store = store
        self.machine = new_machine()
        self.applied_index = store.checkpointed_index
        self._new_machine = new_machine
        self._read_log = read_log
        self._background = background
        self.is_syncing = False
        self.around_commit: Callable[[], AbstractContextManager[None]] = nullcontext  # This can provide disk space.
        self._on_applied = on_applied
        self._failure: EntryFailed | None = None
        self._conversion_tried_at: int | None = None  # The committed index at the last attempt to add checksums.
        # The remaining attributes are only reported as statistics.
        self._entry_count = 0
        # How often a full store had to be enlarged, which requires applying recent entries again.
        self._replay_count = 0

    @property
    def txn(self) -> ReadTxn:
        """The state at the applied index."""
        return self.store.txn

    def check_intact(self) -> None:
        """Raise the error that has made the state unusable, if there is one.

        Other tasks still run while that error is stopping the process, and a handler may have caught it.
        """
        if (failure := self.store.failure or self._failure) is not None:
            raise failure

    def apply(self, entries: Iterable[LogEntry]) -> None:
        """Apply the entries that are not applied yet, and checkpoint if the open transaction has grown too large."""
        self.check_intact()
        for entry in entries:
            index = entry.index
            if index <= self.applied_index:
                continue
            if index != self.applied_index + 1:
                raise AssertionError(f"gap in the log: entry {index} arrived after entry {self.applied_index}")
            applied = self._apply(entry)
            self.check_intact()
            self.applied_index = index
            self._entry_count += 1
            self._on_applied(entry, applied)
            if self.store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES:
                if self.store.dirty_bytes >= limits.CHECKPOINT_DIRTY_BYTES_MAX:
                    self._wait_for_sync()
                self.start_checkpoint()

    def start_checkpoint(self) -> bool:
        """Commit the store at the applied index, and sync it in the background.

        Return False if nothing was started, because nothing has changed or the previous sync is still running.
        """
        self.check_intact()
        self.poll_checkpoint()
        if self.is_syncing or self.applied_index == self.store.committed_index:
            return False
        with self.around_commit():
            try:
                sync = self.store.begin_checkpoint(self.applied_index)
            except StoreFull:  # The commit itself needs free pages.
                self._grow_and_replay()
                sync = self.store.begin_checkpoint(self.applied_index)
        assert sync is not None
        self.is_syncing = True
        self._background.start(sync)
        return True

    def poll_checkpoint(self) -> None:
        """Advance the checkpointed index if the background sync has finished."""
        if self.is_syncing and self._background.poll():
            self.is_syncing = False
            self.store.end_checkpoint()

    def checkpoint(self) -> None:
        """Make the store durable at the applied index, and wait for the disk."""
        self._wait_for_sync()
        while self.start_checkpoint():
            self._wait_for_sync()

    def _wait_for_sync(self) -> None:
        self._background.wait()
        self.poll_checkpoint()

    def close(self) -> None:
        self._background.close()

    def on_state_replaced(self) -> None:
        """Continue after this node has installed a snapshot from the leader, which replaced the store's contents."""
        if self.store.checkpointed_index < self.applied_index:
            raise AssertionError("the snapshot is older than the applied state")
        self.machine = self._new_machine()
        self.applied_index = self.store.checkpointed_index

    def statistics(self, store: StoreStatistics | None = None) -> ApplierStatistics:
        """Return the counters. Pass the store's statistics if they are already known."""
        store = store or self.store.statistics()
        return ApplierStatistics(
            self.applied_index,
            store.checkpointed_index,
            self._entry_count,
            store.checkpoints,
            store.checkpoint_ms_last,
            store.checkpoint_ms_max,
            self._replay_count,
        )

    def _apply(self, entry: LogEntry) -> ApplyResult | None:
        """Apply a log entry and return its result, or None for an empty entry. Grow a full store and retry."""
        if not entry.data:
            return None
        try:
            return self._run(entry)
        except StoreFull:
            self._grow_and_replay()
            return self._run(entry)

    def _run(self, entry: LogEntry) -> ApplyResult:
        """Pass an entry to the state machine, and add row checksums once old releases cannot open the state anyway."""
        try:
            applied = apply_entry(self.machine, entry.index, entry.data)
        except EntryFailed as failure:
            self._failure = failure
            raise
        if self._conversion_tried_at != self.store.committed_index and self.machine.format >= OLDEST_LIVE:
            self._conversion_tried_at = self.store.committed_index
            self.store.add_checksums_if_small()
        return applied

    def _grow_and_replay(self) -> None:
        """Enlarge the store after it has become full, and restore the state at the applied index.

        LMDB's memory map can grow only between transactions, so this rolls back and replays the uncommitted entries.
        """
        self._replay_count += 1
        self.store.rollback()
        self.store.grow()
        self._conversion_tried_at = None
        self.machine = self._new_machine()
        for entry in self._read_log(self.store.committed_index + 1, self.applied_index + 1):
            if entry.data:
                self._run(entry)
