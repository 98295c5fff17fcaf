"""The reports with which a corrupt node asks for a repair, and each member's record of them.

A corrupt node sends its report every second, whether it is still serving or is quarantined (``server/peers.py``).
Followers forward the report, because a quarantined node may not have the leader's address.
``leader/node_repair.py`` describes the repair.
"""

from typing import Final, Self

import attrs

from tq import limits
from tq.broker.cluster import notices
from tq.broker.cluster.notices import Notice
from tq.broker.core.context import NodeContext
from tq.errors import ProtocolError
from tq.model.status import NodeStatus
from tq.raft.transport.frames import CHANNEL_STATUS

REPORT_INTERVAL_MS: Final = 1_000
REPORT_EXPIRY_MS: Final = 5 * REPORT_INTERVAL_MS


@attrs.frozen
class CorruptionReport:
    """A node's statement that its data directory is corrupt.

    Attributes:
        incarnation: The corrupt directory.
        successor: The incarnation with which the node will return. It is random and exists only in the memory of one
            process, so no copy of the corrupt directory can claim it a second time.
    """

    node_id: str
    incarnation: bytes
    successor: bytes
    reason: str

    def encode(self) -> bytes:
        return notices.encode(Notice.CORRUPTION, {"corrupt": list(attrs.astuple(self))})

    @classmethod
    def decode(cls, message: bytes) -> Self:
        """Parse a report. Raises ProtocolError if it is malformed."""
        match notices.decode(message):
            case {"corrupt": [str(node_id), bytes(incarnation), bytes(successor), str(reason), *_]} if (
                len(successor) == limits.ID_BYTES
            ):
                return cls(node_id, incarnation, successor, reason)
        raise ProtocolError("a corruption report is malformed")


class CorruptionReports:
    """Reports this node's finding, and keeps the recent reports of the other members.

    Attributes:
        incarnation: This node's data directory. ``Member`` sets it.
        successor: The incarnation that this node has offered, or None if it has never had a finding.
    """

    def __init__(self, context: NodeContext) -> None:
        self.incarnation = b""
        self.successor: bytes | None = None
        self._context = context
        self._received: dict[str, tuple[CorruptionReport, int]] = {}  # With the monotonic time at which each expires.
        self._statuses: dict[str, NodeStatus] = {}  # The latest status report of each peer.
        self._logged_finding: str | None = None
        self._next_report_ms = 0

    @property
    def reasons(self) -> dict[str, str]:
        """The reason for each member that is known to be corrupt, including this node."""
        reasons = {id: report.reason for id in self._received if (report := self.find(id)) is not None}
        finding = self._context.store.finding
        return reasons if finding is None else reasons | {self._context.id: finding}

    def find(self, id: str) -> CorruptionReport | None:
        """Return another member's report, unless it has expired or its data directory was replaced."""
        record = self._context.node.membership.records.get(id)
        if record is None or id not in self._received:
            return None
        report, expires_ms = self._received[id]
        is_current = report.incarnation == record.incarnation and self._context.clock.monotonic_ms() < expires_ms
        return report if is_current else None

    def find_intact_address(self) -> str | None:
        """Return the client address of a reachable voter that has the data and is not known to be corrupt, or None."""
        router = self._context.router
        intact = [id for id in self._context.peer_voter_ids if id in router.reachable and self._is_intact(id)]
        return next((node.client for node in router.address_book.nodes if node.id in intact), None)

    def can_lead_repair(self, peer: str) -> bool:
        """Return whether a peer is known to run a version that reads corruption reports."""
        return "corrupt_nodes" in self._statuses.get(peer, {})

    def on_status(self, peer: str, status: NodeStatus) -> None:
        """Record a peer's status report, and discard those of former members."""
        self._statuses = {id: known for id, known in self._statuses.items() if id in self._context.peer_ids}
        self._statuses[peer] = status

    def on_notice(self, sender: str, message: bytes) -> None:
        """Record a report. Raises ProtocolError if it is malformed."""
        context, report = self._context, CorruptionReport.decode(message)
        self._received[report.node_id] = report, context.clock.monotonic_ms() + REPORT_EXPIRY_MS
        self._received = {id: entry for id, entry in self._received.items() if self.find(id) is not None}
        leader = context.node.leader_id
        if sender == report.node_id and leader is not None and leader not in (context.id, sender):
            context.send(leader, CHANNEL_STATUS, message)

    def on_peer_connected(self) -> None:
        self._next_report_ms = 0

    def run_once(self) -> None:
        """Log a new finding in this node's store, and report it if that is due."""
        context, finding = self._context, self._context.store.finding
        if finding is None or context.clock.monotonic_ms() < self._next_report_ms:
            return
        self._next_report_ms = context.clock.monotonic_ms() + REPORT_INTERVAL_MS
        if finding != self._logged_finding:
            self._logged_finding = finding
            context.log.error("this node needs a repair, but keeps serving", reason=finding)
        self.successor = self.successor or context.random.bytes(limits.ID_BYTES)
        message = CorruptionReport(context.id, self.incarnation, self.successor, finding).encode()
        for peer in context.peer_ids:
            context.send(peer, CHANNEL_STATUS, message)

    def _is_intact(self, peer: str) -> bool:
        """Return whether a peer has neither reported corruption nor a log that ends before this node's begins."""
        status = self._statuses.get(peer)
        needs_snapshot = status is not None and status["last"] < self._context.node.journal.base_index
        return self.find(peer) is None and not needs_snapshot
