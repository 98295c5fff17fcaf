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
from tq.broker.cluster.join import KNOCK_MS, Newcomer, Place
from tq.broker.cluster.notices import Notice
from tq.broker.core.context import NodeContext
from tq.config import PeerEntry
from tq.errors import ProtocolError
from tq.model.enums import NOT_TRIED
from tq.raft.transport.frames import CHANNEL_STATUS

ROOM_MAX: Final = 16
PATIENCE_MS: Final = 5 * KNOCK_MS
ANSWER_MS: Final = 3 * KNOCK_MS
"""Who has not said by then whether it reaches a new node is not asked for it."""


def _nothing() -> None:
    """Until somebody has connections."""


@attrs.define
class Waiting:
    """
    Attributes:
        since_ms, heard_ms, passed_on_ms: when it came, was heard last, and was told to the other members last, by the
            monotonic clock.
        asked: the members when it came. Who became one since, perhaps by the same command, has yet to dial it.
        ways: why other members do not reach it, as they said last; None: they do.
    """

    newcomer: Newcomer
    since_ms: int
    heard_ms: int
    passed_on_ms: int
    asked: frozenset[str]
    ways: dict[str, str | None] = attrs.field(factory=dict)


class WaitingRoom:
    """
    Attributes:
        on_change: called when there are others to be connected with.
        ways: returns the state of each connection; see ``PeerTable.report``.
    """

    def __init__(self, context: NodeContext) -> None:
        self.on_change: Callable[[], None] = _nothing
        self.ways: Callable[[], Mapping[str, Mapping[str, Any]]] = dict
        self._context = context
        self._node = context.node
        self._waiting: dict[str, Waiting] = {}

    @property
    def newcomers(self) -> list[Newcomer]:
        return [waiting.newcomer for waiting in self._waiting.values()]

    @property
    def entries(self) -> list[PeerEntry]:
        """Whom to dial, to see whether the others can."""
        return [newcomer.entry for newcomer in self.newcomers]

    def find(self, name: str) -> Newcomer | None:
        found = self._waiting.get(name)
        return None if found is None else found.newcomer

    def obstacle(self, name: str) -> tuple[str, str] | None:
        """A member that is there and cannot reach it, and why; None: as far as they say, all can."""
        why = self._why_not(name)
        if why is not None:
            return self._context.id, why
        waiting = self._waiting.get(name)
        if waiting is None:
            return None
        is_new = self._context.clock.monotonic_ms() < waiting.since_ms + ANSWER_MS
        for member in self._context.others:
            if member in self._context.routing.reachable:
                why = waiting.ways.get(member, NOT_TRIED if is_new else None)
                if why is not None and (member in waiting.asked or why != NOT_TRIED):
                    return member, why
        return None

    def received(self, message: bytes, member: str | None = None) -> None:
        """A node says that it waits. member: who has passed it on. Raises ProtocolError."""
        newcomer = Newcomer.of(message)
        leader = self._node.leader_id
        if self._node.is_leader:
            self._take(newcomer)
        elif member is not None:
            self._try(newcomer, member)
        elif leader is not None:
            self._context.send(leader, CHANNEL_STATUS, message)

    def answered(self, member: str, message: bytes) -> None:
        """Whether it reaches a new node. Raises ProtocolError."""
        match notices.decode(message):
            case {"reaches": [str(name), (str() | None) as why, *_]}:
                if name in self._waiting:
                    self._waiting[name].ways[member] = why
            case _:
                raise ProtocolError(f"node {member} sent a malformed report on whether it can reach a joining node")

    def run_once(self) -> None:
        """Who went away, or was added, waits no more."""
        if not self._waiting:
            return
        since_ms = self._context.clock.monotonic_ms() - PATIENCE_MS
        members = self._node.voting.members
        gone = [name for name, waiting in self._waiting.items() if waiting.heard_ms < since_ms or name in members]
        for name in gone:
            del self._waiting[name]
        if gone:
            self.on_change()

    def status(self) -> list[dict[str, Any]] | None:
        """For whoever asks for the cluster; None: another node would know."""
        if not self._node.is_leader:
            return None
        return [self._status(newcomer) for newcomer in self.newcomers]

    # ---- inside -----------------------------------------------------------------------------------

    def _status(self, newcomer: Newcomer) -> dict[str, Any]:
        entry, obstacle, reason = newcomer.entry, self.obstacle(newcomer.entry.id), None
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

    def _why_not(self, name: str) -> str | None:
        """This node cannot reach it."""
        if name in self._context.routing.reachable:
            return None
        return str(self.ways().get(name, {}).get("reason") or NOT_TRIED)

    def _take(self, newcomer: Newcomer) -> None:
        name, cluster_id = newcomer.entry.id, self._context.cluster_id
        if name in self._node.voting.members:
            listed = self._node.journal.members.at(self._node.committed.index)
            seat = None if listed is None else listed.admitted.get(name)
            if seat is not None and seat.incarnation == newcomer.incarnation and seat.index:
                self._context.routing.roster.hear(newcomer.entry)
                self._context.send(name, CHANNEL_STATUS, Place(cluster_id, listed, seat.index).encode())
            return
        if self._keep(newcomer):
            self._context.log.info("new node is waiting to be added", peer=name, address=newcomer.entry.peer)
        if name not in self._waiting:
            return
        self._pass_on(self._waiting[name])
        place = Place(cluster_id, leader=self._context.routing.leader_address)
        self._context.send(name, CHANNEL_STATUS, place.encode())

    def _keep(self, newcomer: Newcomer) -> bool:
        """Whether it is new, or listens elsewhere than before."""
        name, now_ms = newcomer.entry.id, self._context.clock.monotonic_ms()
        known = self._waiting.get(name)
        if known is not None and known.newcomer.entry == newcomer.entry:
            known.newcomer, known.heard_ms = newcomer, now_ms
            return False
        if known is None and len(self._waiting) >= ROOM_MAX:
            return False
        self._waiting[name] = Waiting(newcomer, now_ms, now_ms, now_ms - KNOCK_MS, frozenset(self._context.others))
        self.on_change()
        return True

    def _pass_on(self, waiting: Waiting) -> None:
        """It says the same to all members that it reaches: once a round is enough."""
        if waiting.heard_ms - waiting.passed_on_ms >= KNOCK_MS // 2:
            waiting.passed_on_ms = waiting.heard_ms
            message = waiting.newcomer.encode()
            for member in self._context.others:
                self._context.send(member, CHANNEL_STATUS, message)

    def _try(self, newcomer: Newcomer, leader: str) -> None:
        """Dial it, and say what came of it so far."""
        name = newcomer.entry.id
        if name in self._node.voting.members:
            return
        self._keep(newcomer)
        answer = notices.encode(Notice.REACHES, {"reaches": [name, self._why_not(name)]})
        self._context.send(leader, CHANNEL_STATUS, answer)
