"""Who waits to be added to the cluster: kept by whoever leads, from what those nodes say each second
(``broker/cluster/join.py``).

All members have to reach a new one, or it could not vote with them. So the leader passes on what it says, and each
member dials it and tells the leader what came of that. Who is down, or of a version that does not answer, is not waited
for.

Whoever has the secret may come, with any name: so there is a bound, and who is not heard any more is forgotten.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs

from tq.broker.cluster import notices
from tq.broker.cluster.join import JOIN_INTERVAL_MS, JoinRequest, JoinResponse
from tq.broker.cluster.notices import Notice
from tq.broker.core.context import NodeContext
from tq.config import PeerEntry
from tq.errors import ProtocolError
from tq.model.enums import NOT_TRIED
from tq.raft.transport.frames import CHANNEL_STATUS

JOIN_REQUESTS_MAX: Final = 16
JOIN_TIMEOUT_MS: Final = 5 * JOIN_INTERVAL_MS
REACHABILITY_TIMEOUT_MS: Final = 3 * JOIN_INTERVAL_MS
"""Who has not said by then whether it reaches a new node is not asked for it."""


def _noop() -> None:
    """Until somebody has connections."""


@attrs.define
class PendingJoin:
    """
    Attributes:
        since_ms, heard_ms, passed_on_ms: when it came, was heard last, and was told to the other members last, by the
            monotonic clock.
        asked: the members when it came. Who became one since, perhaps by the same command, has yet to dial it.
        ways: why other members do not reach it, as they said last; None: they do.
    """

    request: JoinRequest
    first_seen_ms: int
    last_seen_ms: int
    forwarded_ms: int
    initial_members: frozenset[str]
    unreachable_reasons: dict[str, str | None] = attrs.field(factory=dict)


class JoinRequests:
    """
    Attributes:
        on_change: called when there are others to be connected with.
        ways: returns the state of each connection; see ``PeerTable.report``.
    """

    def __init__(self, context: NodeContext) -> None:
        self.on_change: Callable[[], None] = _noop
        self.peer_states: Callable[[], Mapping[str, Mapping[str, Any]]] = dict
        self._context = context
        self._node = context.node
        self._pending: dict[str, PendingJoin] = {}

    @property
    def requests(self) -> list[JoinRequest]:
        return [waiting.request for waiting in self._pending.values()]

    @property
    def entries(self) -> list[PeerEntry]:
        """Whom to dial, to see whether the others can."""
        return [newcomer.entry for newcomer in self.requests]

    def find(self, name: str) -> JoinRequest | None:
        found = self._pending.get(name)
        return None if found is None else found.request

    def find_unreachable_from(self, name: str) -> tuple[str, str] | None:
        """A member that is there and cannot reach it, and why; None: as far as they say, all can."""
        why = self._unreachable_reason(name)
        if why is not None:
            return self._context.id, why
        waiting = self._pending.get(name)
        if waiting is None:
            return None
        is_new = self._context.clock.monotonic_ms() < waiting.first_seen_ms + REACHABILITY_TIMEOUT_MS
        for member in self._context.peer_ids:
            if member in self._context.router.reachable:
                why = waiting.unreachable_reasons.get(member, NOT_TRIED if is_new else None)
                if why is not None and (member in waiting.initial_members or why != NOT_TRIED):
                    return member, why
        return None

    def on_join_request(self, message: bytes, member: str | None = None) -> None:
        """A node says that it waits. member: who has passed it on. Raises ProtocolError."""
        newcomer = JoinRequest.decode(message)
        leader = self._node.leader_id
        if self._node.is_leader:
            self._handle_as_leader(newcomer)
        elif member is not None:
            self._report_reachability(newcomer, member)
        elif leader is not None:
            self._context.send(leader, CHANNEL_STATUS, message)

    def on_reachability(self, member: str, message: bytes) -> None:
        """Whether it reaches a new node. Raises ProtocolError."""
        match notices.decode(message):
            case {"reaches": [str(name), (str() | None) as why, *_]}:
                if name in self._pending:
                    self._pending[name].unreachable_reasons[member] = why
            case _:
                raise ProtocolError(f"node {member} sent a malformed report on whether it can reach a joining node")

    def run_once(self) -> None:
        """Who went away, or was added, waits no more."""
        if not self._pending:
            return
        since_ms = self._context.clock.monotonic_ms() - JOIN_TIMEOUT_MS
        members = self._node.membership.members
        gone = [name for name, waiting in self._pending.items() if waiting.last_seen_ms < since_ms or name in members]
        for name in gone:
            del self._pending[name]
        if gone:
            self.on_change()

    def status(self) -> list[dict[str, Any]] | None:
        """For whoever asks for the cluster; None: another node would know."""
        if not self._node.is_leader:
            return None
        return [self._describe(newcomer) for newcomer in self.requests]

    # ---- inside -----------------------------------------------------------------------------------

    def _describe(self, newcomer: JoinRequest) -> dict[str, Any]:
        entry, obstacle, reason = newcomer.entry, self.find_unreachable_from(newcomer.entry.id), None
        if obstacle is not None:
            member, why = obstacle
            reason = why if member == self._context.id else f"{why} (from {member})"
        return {
            "id": entry.id,
            "address": entry.client,
            "peer": entry.peer,
            "version": newcomer.version,
            "reachable": obstacle is None,
            "reason": reason,
        }

    def _unreachable_reason(self, name: str) -> str | None:
        """This node cannot reach it."""
        if name in self._context.router.reachable:
            return None
        return str(self.peer_states().get(name, {}).get("reason") or NOT_TRIED)

    def _handle_as_leader(self, newcomer: JoinRequest) -> None:
        name, cluster_id = newcomer.entry.id, self._context.cluster_id
        if name in self._node.membership.members:
            listed = self._node.journal.membership.at(self._node.commit_queue.commit_index)
            seat = None if listed is None else listed.records.get(name)
            if seat is not None and seat.incarnation == newcomer.incarnation and seat.index:
                self._context.router.address_book.update_address(newcomer.entry)
                self._context.send(name, CHANNEL_STATUS, JoinResponse(cluster_id, listed, seat.index).encode())
            return
        if self._track(newcomer):
            self._context.log.info("new node is waiting to be added", peer=name, address=newcomer.entry.peer)
        if name not in self._pending:
            return
        self._forward_to_members(self._pending[name])
        place = JoinResponse(cluster_id, leader=self._context.router.leader_address)
        self._context.send(name, CHANNEL_STATUS, place.encode())

    def _track(self, newcomer: JoinRequest) -> bool:
        """Whether it is new, or listens elsewhere than before."""
        name, now_ms = newcomer.entry.id, self._context.clock.monotonic_ms()
        known = self._pending.get(name)
        if known is not None and known.request.entry == newcomer.entry:
            known.request, known.last_seen_ms = newcomer, now_ms
            return False
        if known is None and len(self._pending) >= JOIN_REQUESTS_MAX:
            return False
        self._pending[name] = PendingJoin(
            newcomer, now_ms, now_ms, now_ms - JOIN_INTERVAL_MS, frozenset(self._context.peer_ids)
        )
        self.on_change()
        return True

    def _forward_to_members(self, waiting: PendingJoin) -> None:
        """It says the same to all members that it reaches: once a round is enough."""
        if waiting.last_seen_ms - waiting.forwarded_ms >= JOIN_INTERVAL_MS // 2:
            waiting.forwarded_ms = waiting.last_seen_ms
            message = waiting.request.encode()
            for member in self._context.peer_ids:
                self._context.send(member, CHANNEL_STATUS, message)

    def _report_reachability(self, newcomer: JoinRequest, leader: str) -> None:
        """Dial it, and say what came of it so far."""
        name = newcomer.entry.id
        if name in self._node.membership.members:
            return
        self._track(newcomer)
        answer = notices.encode(Notice.REACHABILITY, {"reaches": [name, self._unreachable_reason(name)]})
        self._context.send(leader, CHANNEL_STATUS, answer)
