"""This node's part in snapshots, whichever it has: it makes one for others, or installs the one it was sent."""

from __future__ import annotations

from collections.abc import Callable

from tq.broker.core.context import NodeContext
from tq.broker.replica.snapshot_create import SnapshotMaking
from tq.broker.replica.snapshot_install import SnapshotInstalling


class Snapshots:
    def __init__(self, context: NodeContext, on_installed: Callable[[], None]) -> None:
        """on_installed: see ``SnapshotInstalling``."""
        self._node = context.node
        self._log = context.log
        self._refusal: str | None = None  # as it was logged last
        self._making = SnapshotMaking(context)
        self._installing = SnapshotInstalling(context, on_installed)

    def before_turn(self) -> None:
        self._making.before_turn()

    def look(self) -> None:
        """Go on. Raises DataDamaged, StorageFailed, Unsupported: the node must stop."""
        self._making.look()
        self._installing.look()
        refusal = self._node.incoming.refusal
        if (refusal is None) is not (self._refusal is None):
            self._refusal = refusal
            if refusal is None:
                self._log.info("this node can receive the leader's snapshot again")
            else:
                self._log.warning("this node cannot receive the leader's snapshot and will retry", reason=refusal)

    @property
    def is_busy(self) -> bool:
        """One is made, kept for others, awaited or installed here, or refused."""
        node = self._node
        return (
            self._making.is_making
            or self._making.offered is not None
            or node.wants_snapshot
            or node.incoming.arriving is not None
            or node.committed.installation is not None
            or self._refusal is not None
        )

    def compactable(self, index: int) -> int:
        """Up to where the log may be compacted, of ``index`` at most."""
        held_index = None if self._node.journal.spares_disk else self._making.hold_index
        return index if held_index is None else min(index, held_index)

    def close(self) -> None:
        """The process ends: stop what is under way. Call it before store and node are closed."""
        self._making.close()
        self._installing.close()

    @property
    def installed(self) -> int:
        """Snapshots that this node has taken."""
        return self._installing.installed

    def state(self) -> str | None:
        """What is under way here, for people."""
        if self._installing.is_installing:
            return "installs"
        arriving = self._node.incoming.arriving
        if arriving is not None:
            return f"receives: {arriving[0]} of {arriving[1]} bytes"
        if self._making.is_making:
            return "makes"
        return None if self._making.offered is None else "sends"

    def statistics(self) -> dict[str, int | bool | None]:
        offered = self._making.offered
        return {
            "made": self._making.made,
            "given_up": self._making.given_up,
            "installed": self._installing.installed,
            "is_making": self._making.is_making,
            "is_installing": self._installing.is_installing,
            "offered_index": None if offered is None else offered.index,
            "offered_bytes": 0 if offered is None else offered.size,
        }
