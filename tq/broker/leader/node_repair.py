"""Decides whether the leader may replace the data directory of a corrupt member.

A repair is an ordinary replacement (``node_replacement.py``) with the incarnation that the member has offered in its
report. The member changes nothing until a peer rejects its old directory, which happens only once the replacement is
committed, or if the directory is an outdated copy. It then moves its files aside and joins like an empty node.
"""

from tq.broker.cluster.remote_nodes import RemoteNodes
from tq.broker.core.context import NodeContext
from tq.broker.leader.node_replacement import NodeReplacement
from tq.broker.leader.transfer import RETRY_INTERVAL_MS, LeadershipTransfer
from tq.errors import Backpressure, InvalidRequest
from tq.model.enums import join_names
from tq.raft.log.voter_lists import MemberState


class NodeRepair:
    """Validates repairs, and moves leadership away from a corrupt leader when that is necessary."""

    def __init__(
        self,
        context: NodeContext,
        remote_nodes: RemoteNodes,
        replacement: NodeReplacement,
        transfer: LeadershipTransfer,
    ) -> None:
        self._context = context
        self._node = context.node
        self._reports = remote_nodes.corruption
        self._comparison = remote_nodes.comparison
        self._replacement = replacement
        self._transfer = transfer
        self._next_transfer_ms = 0

    def is_needed(self, name: str) -> bool:
        """Return whether a member is corrupt and is not being removed."""
        record = self._node.membership.records.get(name)
        return record is not None and record.state is not MemberState.LEAVING and name in self._reports.reasons

    def check(self, name: str) -> None:
        """Raise InvalidRequest or Backpressure unless the other voters can continue without a member and refill it."""
        self.check_source(name)
        others = self._list_other_voters(name)
        self._replacement.check_quorum(others, f"cannot repair {name}")
        # A frozen node is still connected, and one that is copying data cannot commit entries yet.
        lagging = [id for id in others if not self._is_up_to_date(id)]
        if 2 * len(lagging) >= len(others):
            raise Backpressure(
                f"cannot repair {name} yet: too few of the other voters are responding and up to date. Nothing was "
                f"changed. Wait for {join_names(lagging)} with `tq cluster wait-ready`, then try again",
                retry_after=0.5,
            )

    def check_source(self, name: str) -> None:
        """Raise InvalidRequest unless another reachable voter can provide a member with intact data."""
        if not self._list_sources(name):
            raise InvalidRequest(
                f"cannot repair {name}: every other voter is unreachable, "
                "lacks the data or may be corrupt too. Nothing was changed. Start the nodes that are down. "
                "If no node is intact, restore a backup, or run `tq restore DATA_DIR --config FILE --salvage`"
            )

    def prepare(self, name: str) -> bytes:
        """Validate a member's repair, and return its next incarnation. Raises InvalidRequest or Backpressure."""
        self.check(name)
        if name == self._context.id:
            self._step_down("this node is being repaired")
        elif (report := self._reports.find(name)) is not None:
            return report.successor
        raise Backpressure(
            f"cannot repair {name} yet: an intact node must be the leader and have its report. Try again in a moment",
            retry_after=0.5,
        )

    def run_once(self) -> None:
        """Transfer leadership if a follower needs a snapshot that this leader's corrupt store cannot provide."""
        if self._context.store.finding is not None and self._node.wants_snapshot:
            self._step_down("this node's store is corrupt, and a follower needs a snapshot")

    def _step_down(self, reason: str) -> None:
        now_ms = self._context.clock.monotonic_ms()
        if now_ms < self._next_transfer_ms or self._transfer.is_in_progress:
            return
        successors = [id for id in self._list_sources(self._context.id) if self._is_up_to_date(id)]
        upgraded = [id for id in successors if self._reports.can_lead_repair(id)]
        if self._transfer.try_start(reason, among=upgraded) or self._transfer.try_start(reason, among=successors):
            self._next_transfer_ms = now_ms + RETRY_INTERVAL_MS  # Each attempt briefly blocks writes.

    def _list_sources(self, name: str) -> list[str]:
        own_id, reachable, corrupt = self._context.id, self._context.router.reachable, self._reports.reasons
        # A corrupt leader cannot create the snapshot that such a follower is waiting for.
        stranded = [id for id, size in self._node.missing_bytes().items() if size is None and own_id in corrupt]
        unusable = {*corrupt, *stranded}
        sources = [
            id for id in self._list_other_voters(name) if (id == own_id or id in reachable) and id not in unusable
        ]
        # If two of them disagree, either may be the corrupt one.
        return [] if own_id in sources and self._comparison.disagreements.keys() & sources else sources

    def _list_other_voters(self, name: str) -> list[str]:
        return [id for id in self._node.membership.voters if id != name]

    def _is_up_to_date(self, id: str) -> bool:
        return id == self._context.id or self._node.is_caught_up(id)
