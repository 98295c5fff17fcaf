"""Who answers a request. One function decides it, and ``Routing`` knows what it
asks for: who leads, as this node sees it.

An election takes less time than a client that is refused waits before it asks again, and a client that lost its leader
comes just then. So what needs a leader that will be there in a moment is held (``broker/cluster/held_requests.py``).
"""

from __future__ import annotations

import enum
from typing import Final

from tq.broker.core.address_book import AddressBook
from tq.config import Config
from tq.errors import NotLeader
from tq.raft.node import Node
from tq.system import Clock

HOLD_MS: Final = 1_000
"""So long without a leader, longer than most elections, a node keeps what needs the next one,
and what it has relayed to the last one."""
RETRY_AFTER_S: Final = 0.1


class LeaderState(enum.Enum):
    """Who leads, as this node sees it."""

    SERVING = "this node is the leader and is serving"
    STARTING = "this node is the leader but is still applying earlier entries"
    REMOTE = "another node is the leader"
    ELECTING = "no leader has been reachable for less than HOLD_MS"
    LOST = "there has been no leader for at least HOLD_MS"


class Route(enum.Enum):
    HANDLE = "handle the request on this node"
    HOLD = "hold the request until a leader is available"
    RELAY = "forward the request to the leader"
    REJECT = "reject the request with a leader hint"


def choose_route(leader: LeaderState, *, needs_leader: bool, is_relayed: bool) -> Route:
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
    if leader is LeaderState.SERVING or not needs_leader:
        return Route.HANDLE
    if leader is LeaderState.STARTING:
        return Route.HOLD
    if is_relayed or leader is LeaderState.LOST:
        return Route.REJECT
    return Route.RELAY if leader is LeaderState.REMOTE else Route.HOLD


class Router:
    """
    Attributes:
        is_serving: this node leads, and knows all that was decided before.
        reachable: nodes to which messages can be sent.
        roster: all nodes.
    """

    def __init__(self, config: Config, node: Node, clock: Clock) -> None:
        self.is_serving = False
        self.reachable: set[str] = set()
        self.address_book = AddressBook(config, node)
        self._config = config
        self._node_id = config.node.id
        self._node = node
        self._clock = clock
        self._last_leader_id: str | None = None  # who led at the last turn
        self._leader_changed_ms = clock.monotonic_ms() - HOLD_MS  # of that
        self._leader_unreachable_ms = self._leader_changed_ms  # when the way to a leader was lost last

    def poll_leader_change(self) -> bool:
        """Whether another node leads than at the last turn, or none, or one again."""
        leader = self._node.leader_id
        if leader == self._last_leader_id:
            return False
        self._last_leader_id, self._leader_changed_ms = leader, self._clock.monotonic_ms()
        return True

    def on_peer_changed(self, peer: str, *, is_reachable: bool) -> None:
        if is_reachable:
            self.reachable.add(peer)
            return
        self.reachable.discard(peer)
        if peer == self._node.leader_id:
            self._leader_unreachable_ms = self._clock.monotonic_ms()

    @property
    def is_removed(self) -> bool:
        """Whether this node was removed from the cluster. Its state is then out of date, and it serves nothing."""
        return self._node.membership.is_removed

    @property
    def leader_state(self) -> LeaderState:
        if self.is_serving:
            return LeaderState.SERVING
        if self.is_removed:
            return LeaderState.LOST  # nobody tells it any more who leads
        if self._node.leader_term:
            return LeaderState.STARTING
        leader = self._node.leader_id
        if leader in self.reachable:
            return LeaderState.REMOTE
        if leader is None and self._last_leader_id is not None:
            return LeaderState.ELECTING  # just now
        since_ms = self._leader_changed_ms if leader is None else self._leader_unreachable_ms
        if self._clock.monotonic_ms() - since_ms < HOLD_MS:
            return LeaderState.ELECTING
        return (
            LeaderState.LOST if leader in (None, self._node_id) else LeaderState.REMOTE
        )  # the relay says that it cannot reach it

    @property
    def without_leader_ms(self) -> int | None:
        """For how long this node has none, or no way to it, so that what is read here may be old; None: it has one."""
        leader = self._node.leader_id
        if self.is_serving or self._node.leader_term or leader in self.reachable:
            return None
        since_ms = self._leader_changed_ms if leader is None else self._leader_unreachable_ms
        return self._clock.monotonic_ms() - since_ms

    def not_leader_error(self) -> NotLeader:
        """Why this node neither answers what needs a leader nor knows who does, or who does."""
        if self.is_removed:
            return NotLeader(
                f"{self._node_id} was removed from the cluster and no longer serves requests. Nothing was changed. Connect "
                "to a current member, and stop this broker",
                retry_after=RETRY_AFTER_S,
                leader=self.leader_address,
            )
        elsewhere = self.remote_leader_address
        if elsewhere is not None:
            return NotLeader(
                f"this node is not the leader. The leader is at {elsewhere}",
                retry_after=RETRY_AFTER_S,
                leader=elsewhere,
            )
        voters = self._node.membership.voters
        missing = [voter for voter in voters if voter != self._node_id and voter not in self.reachable]
        if 2 * len(missing) >= len(voters) > 1:
            text = (
                f"the cluster has no quorum (a majority of its {len(voters)} voters): {self._node_id} cannot reach "
                f"{' and '.join(missing)}. Nothing was changed. Start the unavailable nodes, which `tq "
                "cluster-status` lists"
            )
            return NotLeader(text, retry_after=RETRY_AFTER_S)
        return NotLeader(
            "the cluster has no leader at the moment. Nothing was changed. Try again after the election",
            retry_after=RETRY_AFTER_S,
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
            members = [peer.client for peer in self.address_book.nodes if peer.id != self._node_id]
            return members[self._clock.monotonic_ms() % len(members)] if members else None
        leader = self._node.leader_id
        if leader == self._node_id:
            return self._config.connectable_address
        return next((peer.client for peer in self.address_book.nodes if peer.id == leader), None)

    @property
    def remote_leader_address(self) -> str | None:
        """The same, for those who are sent away: never this node."""
        return None if self._node.leader_id == self._node_id else self.leader_address
