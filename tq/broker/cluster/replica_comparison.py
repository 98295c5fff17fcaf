"""Compares the outcome of every log entry with the other nodes, and stops this node if a majority contradicts it.

An *outcome* is a CRC of the task counts by state and of the IDs that the entry has leased. Both are stored facts, so
every release that can apply an entry computes the same outcome. Another definition would need another notice.

Nodes send each other their new outcomes periodically.

- A node stops only if a majority of the voters have the same outcome for an entry, and its own differs. That majority
  can continue without it.
- Any other disagreement is only reported, because it does not show which node is wrong.

Rejected alternatives:

- A digest of all writes. It would raise false alarms when a release reorders its writes.
- A periodic digest of the whole state. It takes minutes on a large store, while tasks are running.
- Waiting for a follower's outcome before responding. That adds a round trip to every claim.
- Rebuilding the node automatically. That reuses a suspect disk, and makes a false alarm destructive.
"""

from collections import defaultdict
from collections.abc import Iterable
from struct import Struct
from typing import Final

import attrs
from crc32c import crc32c

from tq.broker.cluster import notices
from tq.broker.cluster.notices import Notice
from tq.broker.core.context import NodeContext
from tq.errors import DataDamaged, ProtocolError
from tq.model.enums import State, join_names
from tq.raft.log.damage_messages import REBUILD_COMMAND
from tq.raft.transport.frames import CHANNEL_STATUS
from tq.statemachine.results import ApplyResult

EXCHANGE_MS: Final = 100
KEEP_ENTRIES: Final = 16_384
"""How far a node can lag and still be compared. A difference in the counts persists, so it is noticed later."""
OUTCOME_BYTES: Final = 4
_pack_counts: Final = Struct(f"<{len(State)}q").pack


def compute_outcome(counts_by_state: Iterable[int], applied: ApplyResult | None) -> bytes:
    crc = crc32c(_pack_counts(*counts_by_state))
    if applied is not None:
        for _session, _first_fence, ids in applied.grant_runs:
            crc = crc32c(b"".join(ids), crc)
    return crc.to_bytes(OUTCOME_BYTES)


class _Outcomes:
    """One node's outcomes for the recent log entries from ``start`` up to, but excluding, ``end``."""

    def __init__(self) -> None:
        self.start = self.end = 0
        self._data = bytearray()

    def add(self, first_index: int, data: bytes) -> None:
        """Append outcomes. The earlier ones are discarded if there is a gap, as after a snapshot."""
        if first_index != self.end:
            self._data.clear()
        self._data += data
        del self._data[: -KEEP_ENTRIES * OUTCOME_BYTES]
        self.end = first_index + len(data) // OUTCOME_BYTES
        self.start = self.end - len(self._data) // OUTCOME_BYTES

    def read(self, start: int, end: int) -> bytes:
        return bytes(self._data[(start - self.start) * OUTCOME_BYTES : (end - self.start) * OUTCOME_BYTES])

    def get(self, index: int) -> bytes | None:
        return self.read(index, index + 1) if self.start <= index < self.end else None


@attrs.define
class _Peer:
    outcomes: _Outcomes = attrs.field(factory=_Outcomes)
    is_greeted: bool = False  # Whether a notice was sent since the peer connected.
    next_to_send: int = 0
    next_to_compare: int = 0
    disagrees_at: int | None = None  # The first entry whose outcomes differ.


class ReplicaComparison:
    """Exchanges and compares outcomes.

    Attributes:
        compared_count: How many outcomes of other nodes were compared with this node's.
        damage: The error with which this node stops, once a majority has contradicted it.
    """

    def __init__(self, context: NodeContext) -> None:
        self.compared_count = 0
        self.damage: DataDamaged | None = None
        self._context = context
        self._own = _Outcomes()
        self._peers: defaultdict[str, _Peer] = defaultdict(_Peer)
        self._next_exchange_ms = 0

    @property
    def disagreements(self) -> dict[str, int]:
        """The first entry for which each member had another outcome. It is kept while that member is down."""
        return {id: peer.disagrees_at for id, peer in self._peers.items() if peer.disagrees_at is not None}

    def is_disputed(self) -> bool:
        """Return whether a running voter disagrees with this node, so that either of them may be corrupt."""
        context = self._context
        return any(id in context.router.reachable and id in context.peer_voter_ids for id in self.disagreements)

    def record(self, index: int, outcome: bytes) -> None:
        self._own.add(index, outcome)

    def on_peer_connected(self, id: str) -> None:
        """Send all outcomes again, and ask for the peer's, because notices may have been lost."""
        peer = self._peers[id]
        peer.is_greeted, peer.next_to_send = False, 0

    def on_notice(self, id: str, message: bytes) -> None:
        """Store a peer's outcomes. Raises ProtocolError if the notice is malformed."""
        match notices.decode(message):
            case {"first": int(first), "outcomes": bytes(data), "is_greeting": bool(is_greeting)} if (
                len(data) % OUTCOME_BYTES == 0
            ):
                if is_greeting:  # The peer may have been rebuilt.
                    self._peers[id] = _Peer(is_greeted=self._peers[id].is_greeted)
                self._peers[id].outcomes.add(first, data)
                if is_greeting:  # A disagreement that still exists must not disappear until the next exchange.
                    self._compare(id, self._peers[id])
            case _:
                raise ProtocolError(f"node {id} sent malformed outcomes")

    def run_once(self) -> None:
        """Send and compare the new outcomes if that is due. Raises DataDamaged if this node must stop."""
        # Stopping one tick after the comparison lets the last notices leave, so the peers can report the reason.
        if self.damage is not None:
            raise self.damage
        now_ms = self._context.clock.monotonic_ms()
        if now_ms < self._next_exchange_ms:
            return
        self._next_exchange_ms = now_ms + EXCHANGE_MS
        for id in self._peers.keys() - self._context.peer_ids:
            del self._peers[id]
        for id in self._context.peer_ids:
            self._send(id, self._peers[id])
            self._compare(id, self._peers[id])

    def _send(self, id: str, peer: _Peer) -> None:
        first, end = max(peer.next_to_send, self._own.start), self._own.end
        if first == end or id not in self._context.router.reachable:
            return
        fields = {"first": first, "outcomes": self._own.read(first, end), "is_greeting": not peer.is_greeted}
        if self._context.send(id, CHANNEL_STATUS, notices.encode(Notice.OUTCOMES, fields)):
            peer.is_greeted, peer.next_to_send = True, end

    def _compare(self, id: str, peer: _Peer) -> None:
        own, theirs = self._own, peer.outcomes
        start, end = max(peer.next_to_compare, own.start, theirs.start), min(own.end, theirs.end)
        if start >= end:
            return
        peer.next_to_compare = end
        self.compared_count += end - start
        if own.read(start, end) == theirs.read(start, end):
            return
        differing = [index for index in range(start, end) if own.get(index) != theirs.get(index)]
        if peer.disagrees_at is None:
            peer.disagrees_at = differing[0]
            self._context.log.error("replicas disagree about a log entry", peer=id, index=differing[0])
        for index in differing:
            self.damage = self.damage or self._check_majority(index, theirs.get(index))

    def _check_majority(self, index: int, other_outcome: bytes | None) -> DataDamaged | None:
        """Return the error for this node if a majority of the voters have ``other_outcome`` for an entry."""
        voters = self._context.node.membership.voters
        agreeing = [
            id for id, peer in self._peers.items() if id in voters and peer.outcomes.get(index) == other_outcome
        ]
        if 2 * len(agreeing) <= len(voters):
            return None
        return DataDamaged(
            f"this node's store is corrupt: a majority of the voters ({join_names(sorted(agreeing))}) agree on the "
            f"outcome of log entry {index}, and this node's outcome differs. Check its disk and memory. Then start it "
            f"and run `tq cluster add {self._context.id}`, or run {REBUILD_COMMAND} on it while it is stopped"
        )
