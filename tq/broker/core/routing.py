"""Who answers a request. One function decides it, and ``Routing`` knows what it
asks for: who leads, as this node sees it.

An election takes less time than a client that is refused waits before it asks again, and a client that lost its leader
comes just then. So what needs a leader that will be there in a moment is held (``broker/cluster/held_requests.py``).
"""

from __future__ import annotations

import enum
from typing import Final

from tq.broker.core.address_book import Roster
from tq.config import Config
from tq.errors import NotLeader
from tq.raft.node import Node
from tq.system import Clock

HOLD_MS: Final = 1_000
"""So long without a leader, longer than most elections, a node keeps what needs the next one,
and what it has relayed to the last one."""
RETRY_S: Final = 0.1


class Leader(enum.Enum):
    """Who leads, as this node sees it."""

    HERE = "this node is the leader and is serving"
    SOON = "this node is the leader but is still applying earlier entries"
    THERE = "another node is the leader"
    AWAY = "no leader has been reachable for less than HOLD_MS"
    LOST = "there has been no leader for at least HOLD_MS"


class Route(enum.Enum):
    ANSWER = "handle the request on this node"
    HOLD = "hold the request until a leader is available"
    RELAY = "forward the request to the leader"
    REFUSE = "reject the request with a leader hint"


def route(leader: Leader, *, needs_leader: bool, is_relayed: bool) -> Route:
    """What is done with a request::

        leader  from a client  relayed by another node
        HERE    ANSWER         ANSWER
        SOON    HOLD           HOLD
        THERE   RELAY          REFUSE
        AWAY    HOLD           REFUSE
        LOST    REFUSE         REFUSE

    What needs no leader is answered by the node that is asked. Whoever relays a request looks for the leader by itself:
    a second node between would only make that longer.
    """
    if leader is Leader.HERE or not needs_leader:
        return Route.ANSWER
    if leader is Leader.SOON:
        return Route.HOLD
    if is_relayed or leader is Leader.LOST:
        return Route.REFUSE
    return Route.RELAY if leader is Leader.THERE else Route.HOLD


class Routing:
    """
    Attributes:
        is_serving: this node leads, and knows all that was decided before.
        reachable: nodes to which messages can be sent.
        roster: all nodes.
    """

    def __init__(self, config: Config, node: Node, clock: Clock) -> None:
        self.is_serving = False
        self.reachable: set[str] = set()
        self.roster = Roster(config, node)
        self._config = config
        self._me = config.node.id
        self._node = node
        self._clock = clock
        self._leader: str | None = None  # who led at the last turn
        self._since_ms = clock.monotonic_ms() - HOLD_MS  # of that
        self._way_lost_ms = self._since_ms  # when the way to a leader was lost last

    def has_changed(self) -> bool:
        """Whether another node leads than at the last turn, or none, or one again."""
        leader = self._node.leader_id
        if leader == self._leader:
            return False
        self._leader, self._since_ms = leader, self._clock.monotonic_ms()
        return True

    def peer_changed(self, peer: str, *, is_reachable: bool) -> None:
        if is_reachable:
            self.reachable.add(peer)
            return
        self.reachable.discard(peer)
        if peer == self._node.leader_id:
            self._way_lost_ms = self._clock.monotonic_ms()

    @property
    def is_removed(self) -> bool:
        """Whether this node was removed from the cluster. Its state is then out of date, and it serves nothing."""
        return self._node.voting.removed

    @property
    def leader(self) -> Leader:
        if self.is_serving:
            return Leader.HERE
        if self.is_removed:
            return Leader.LOST  # nobody tells it any more who leads
        if self._node.leads_term:
            return Leader.SOON
        leader = self._node.leader_id
        if leader in self.reachable:
            return Leader.THERE
        if leader is None and self._leader is not None:
            return Leader.AWAY  # just now
        since_ms = self._since_ms if leader is None else self._way_lost_ms
        if self._clock.monotonic_ms() - since_ms < HOLD_MS:
            return Leader.AWAY
        return Leader.LOST if leader in (None, self._me) else Leader.THERE  # the relay says that it cannot reach it

    @property
    def without_leader_ms(self) -> int | None:
        """For how long this node has none, or no way to it, so that what is read here may be old; None: it has one."""
        leader = self._node.leader_id
        if self.is_serving or self._node.leads_term or leader in self.reachable:
            return None
        since_ms = self._since_ms if leader is None else self._way_lost_ms
        return self._clock.monotonic_ms() - since_ms

    def refusal(self) -> NotLeader:
        """Why this node neither answers what needs a leader nor knows who does, or who does."""
        if self.is_removed:
            return NotLeader(
                f"{self._me} was removed from the cluster and no longer serves requests. Nothing was changed. Connect "
                "to a current member, and stop this broker",
                retry_after=RETRY_S,
                leader=self.leader_address,
            )
        elsewhere = self.leader_elsewhere
        if elsewhere is not None:
            return NotLeader(
                f"this node is not the leader. The leader is at {elsewhere}", retry_after=RETRY_S, leader=elsewhere
            )
        voters = self._node.voting.voters
        missing = [voter for voter in voters if voter != self._me and voter not in self.reachable]
        if 2 * len(missing) >= len(voters) > 1:
            text = (
                f"the cluster has no quorum (a majority of its {len(voters)} voters): {self._me} cannot reach "
                f"{' and '.join(missing)}. Nothing was changed. Start the unavailable nodes, which `tq "
                "cluster-status` lists"
            )
            return NotLeader(text, retry_after=RETRY_S)
        return NotLeader(
            "the cluster has no leader at the moment. Nothing was changed. Try again after the election",
            retry_after=RETRY_S,
        )

    @property
    def leader_id(self) -> str:
        """Raises AssertionError: nobody leads."""
        leader = self._node.leader_id
        assert leader is not None, "the leader is unknown"
        return leader

    @property
    def leader_address(self) -> str | None:
        """The leader's client address, if it is known. A removed node returns the address of any member instead."""
        if self.is_removed:
            # The choice varies, so that a member that is down cannot trap the clients that follow this hint.
            members = [peer.client for peer in self.roster.nodes if peer.id != self._me]
            return members[self._clock.monotonic_ms() % len(members)] if members else None
        leader = self._node.leader_id
        if leader == self._me:
            return self._config.dialed_address
        return next((peer.client for peer in self.roster.nodes if peer.id == leader), None)

    @property
    def leader_elsewhere(self) -> str | None:
        """The same, for those who are sent away: never this node."""
        return None if self._node.leader_id == self._me else self.leader_address
