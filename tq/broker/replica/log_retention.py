"""Decides how much of the Raft log this node keeps for members that are behind, beyond ``storage.log_keep_bytes``.

A snapshot costs as much as the store is large, so the log that can avoid one grows with the store. Followers keep it
too, because any of them may be the leader when the member returns. Each node learns the members' positions from the
status reports that it requests every few seconds.

- For a member that is unreachable or lagging, the node keeps the missed entries up to ``STORE_SHARE`` of the store's
  size. It leaves enough disk space above the watermark to receive a snapshot itself.
- An unreachable member that has missed more needs a snapshot anyway, so nothing is kept for it.
- For a member that is receiving a snapshot or the entries after one, the node keeps all that it needs, unless the disk
  is nearly full or the member has been silent for ``SNAPSHOT_KEEP_MS``.

Rejected alternative: keeping the larger log at all times. A node validates its whole log at startup, and deleted
payloads would stay on disk for longer.
"""

from typing import Final, NamedTuple

from tq import limits
from tq.broker.core.context import NodeContext

RECOVERY_FIELD: Final = "recovery_index"
"""The field of a node's status report that holds ``Node.recovery_index``."""
STORE_SHARE: Final = 0.25  # A byte of log costs more to apply than a byte of snapshot costs to copy.


class _Position(NamedTuple):
    """A member's latest report.

    Attributes:
        last_index: The member needs the entries after this one.
        is_lagging: It lacks entries that this node had committed at the report before.
        own_commit_index: This node's commit index when the report arrived.
    """

    last_index: int
    is_recovering: bool
    is_lagging: bool
    own_commit_index: int
    reported_ms: int


class LogRetention:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._positions: dict[str, _Position] = {}

    def on_report(self, peer: str, commit_index: int, recovery_index: int | None) -> None:
        """Record a member's position from its status report."""
        context, previous = self._context, self._positions.get(peer)
        own_commit_index = context.node.commit_queue.commit_index
        self._positions[peer] = _Position(
            commit_index if recovery_index is None else recovery_index,
            is_recovering=recovery_index is not None,
            is_lagging=commit_index < (own_commit_index if previous is None else previous.own_commit_index),
            own_commit_index=own_commit_index,
            reported_ms=context.clock.monotonic_ms(),
        )
        for removed in self._positions.keys() - set(context.peer_ids):
            del self._positions[removed]

    def compact(self, index: int) -> None:
        """Compact the log up to ``index`` at most."""
        context, journal = self._context, self._context.node.journal
        needed_after = journal.last_index
        for peer in context.peer_ids:
            position = self._positions.get(peer)
            if position is None:
                needed_after = journal.base_index
                continue
            is_in_log = position.last_index >= journal.base_index
            is_current = context.clock.monotonic_ms() - position.reported_ms < limits.SNAPSHOT_KEEP_MS
            if position.is_recovering and is_in_log and is_current and not journal.is_disk_low:
                index = min(index, position.last_index)
            # A member that is reachable and needs a snapshot is about to get one, and then needs the recent entries.
            elif position.is_lagging if is_current and peer in context.router.reachable else is_in_log:
                needed_after = min(needed_after, position.last_index)
        if needed_after >= index:
            context.node.compact(index)
        elif journal.bytes_after(needed_after) <= (bytes_max := self._find_bytes_max()):
            context.node.compact(needed_after)
        else:
            context.node.compact(index, bytes_max)

    def _find_bytes_max(self) -> int:
        context = self._context
        store_bytes = context.store.statistics().used_bytes
        space_bytes = context.disk.free_bytes() + context.node.journal.statistics().bytes
        spare_bytes = space_bytes - context.config.limits.disk_free_min_bytes - store_bytes
        return min(int(store_bytes * STORE_SHARE), spare_bytes)
