"""Limits the number of connections, and decides which one is evicted at the limit.

The journal, the store and snapshots open files while the broker is running, and failing to open one stops the node.
Connections therefore get only the file descriptors that remain after a reserve for those files.

Connections that never send a request must not lock out real clients. Those that have not completed HELLO have a
separate limit, at which the oldest is evicted, because rejecting the newest would keep new clients out. At the limit
for clients, the connection that has been open longest without sending a request is evicted.
"""

import resource
from collections import Counter
from typing import Final

import attrs
import structlog

from tq import limits, portability
from tq.broker.core.connection import Connection
from tq.errors import Backpressure, ConfigError
from tq.protocol.connection import State
from tq.protocol.messages import GoAway
from tq.raft.transport.preauth_throttle import PreauthBudget

FILES_MAX: Final = 48
"""The descriptors reserved for files: twice the number needed to write a snapshot, read another and start a log
segment.
"""
RESERVED_DESCRIPTORS: Final = 256
"""The more generous reserve for files and peer connections, which applies if the process's limit is high."""
PEER_CONNECTIONS: Final = 3
"""The connections per peer: one outgoing, one incoming, and the incoming one that it replaces."""
HEALTH_CONNECTIONS_MAX: Final = 32
HEALTH_CONNECTIONS_MIN: Final = 2
HANDSHAKES_MIN: Final = 2
CROWDED_SHARE: Final = 0.75
EVICTION_GRACE_S: Final = 1.0
"""How long a new connection is safe from eviction before it has sent a request."""


@attrs.frozen
class ConnectionBudget:
    """The connection limits for clients and workers, for unfinished handshakes, and for the health and metrics port."""

    clients: int
    handshakes: int
    health: int


def raise_open_file_limit() -> None:
    """Raise this process's open file limit as far as the system allows, because each connection needs a descriptor.

    Systems keep the default limit low to protect programs that use ``select()``, which cannot handle high descriptor
    numbers. The broker does not need that protection.
    """
    try:
        portability.raise_open_file_limit()
    except OSError as error:
        structlog.get_logger("tq.broker").warning("could not raise the open file limit", error=str(error))


def compute_budget(descriptors: int, clients_max: int, peer_count: int) -> ConnectionBudget:
    """Divide the file descriptors that files and peers leave among clients, handshakes and health checks.

    Raises ConfigError if there are too few descriptors to run a broker.
    """
    # A node with peers also needs descriptors for its connections to them, and for peers that are still authenticating.
    needed = FILES_MAX + (limits.PEER_UNAUTHENTICATED_MAX + PEER_CONNECTIONS * peer_count if peer_count else 0)
    # If the limit is high, reserve more than is needed: a quarter of it, up to ``RESERVED_DESCRIPTORS``.
    available = descriptors - max(needed, min(RESERVED_DESCRIPTORS, descriptors // 4))
    health = max(HEALTH_CONNECTIONS_MIN, min(HEALTH_CONNECTIONS_MAX, available // 8))
    handshakes = max(HANDSHAKES_MIN, min(limits.HANDSHAKES_MAX, available // 4))
    if available <= health + handshakes:
        raise ConfigError(
            f"the open file limit is {descriptors}, but a broker needs more than "
            f"{needed + health + handshakes}. Raise it with `ulimit -n`, or with LimitNOFILE= in the systemd unit"
        )
    return ConnectionBudget(min(clients_max, available - health - handshakes), handshakes, health)


def process_budget(clients_max: int, peer_count: int) -> ConnectionBudget:
    """Return the budget for this process's open file limit. Raise ConfigError if the limit is too low."""
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if descriptors == resource.RLIM_INFINITY:
        return ConnectionBudget(clients_max, limits.HANDSHAKES_MAX, HEALTH_CONNECTIONS_MAX)
    budget = compute_budget(descriptors, clients_max, peer_count)
    if budget.clients < clients_max:
        structlog.get_logger("tq.broker").warning(
            "the open file limit allows fewer connections than limits.connections_max. Raise it with `ulimit -n`",
            connections=budget.clients,
            connections_max=clients_max,
            descriptors=descriptors,
        )
    return budget


class ConnectionLimits:
    """Admits and evicts client connections.

    Args:
        clients_max: The limit on connections that have completed HELLO.
        handshakes_max: The limit on connections that have not.
        address_max: The limit per IP address. 0 means no limit, because many clients can share an address.
    """

    def __init__(self, clients_max: int, handshakes_max: int = limits.HANDSHAKES_MAX, address_max: int = 0) -> None:
        self.clients_max = clients_max
        self._handshakes_max = handshakes_max
        self._address_max = address_max
        self._handshaking: dict[Connection, None] = {}  # Oldest first.
        self._admitted: set[Connection] = set()
        # Oldest first. Connections that have since sent a request are removed lazily.
        self._idle_since_s: dict[Connection, float] = {}
        self._counts_by_host: Counter[str] = Counter()  # Includes unfinished handshakes.
        # Limits the CPU time that connections may use before they have authenticated.
        self.preauth_throttle = PreauthBudget()

    @property
    def is_crowded(self) -> bool:
        """Whether so many clients are connected that no more should move here from other nodes."""
        return len(self._admitted) > self.clients_max * CROWDED_SHARE

    def is_flooded_by(self, peer: str) -> bool:
        """Return whether the IP address of ``peer`` (``host:port``) has at least twice its allowed connections.

        The caller then closes new connections from that address without a response. A limit of 0 means no limit.
        """
        return 0 < self._address_max * 2 <= self._counts_by_host[_host_of(peer)]

    def add(self, connection: Connection) -> None:
        """Track a newly accepted connection, evicting the oldest unfinished handshake if there are too many."""
        if len(self._handshaking) >= self._handshakes_max:
            oldest = next(iter(self._handshaking))
            self.remove(oldest)
            _evict(oldest)
        self._handshaking[connection] = None
        self._counts_by_host[_host_of(connection.origin)] += 1

    def admit(self, connection: Connection, now_s: float) -> None:
        """Admit a connection that has completed HELLO, the handshake that opens every connection.

        Raises:
            Backpressure: The client's IP address has too many connections, or the broker is at its connection limit and
                no connection can be evicted.
        """
        # A limit of 0 means no limit. The count already includes this connection.
        if 0 < self._address_max < self._counts_by_host[_host_of(connection.origin)]:
            raise Backpressure(
                f"this broker accepts at most {self._address_max} connections from one address "
                "(limits.connections_address_max)",
                retry_after=1,
            )
        if len(self._admitted) >= self.clients_max and not self._evict_idle(now_s):
            raise Backpressure("this broker has reached its connection limit (limits.connections_max)", retry_after=1)
        del self._handshaking[connection]
        self._admitted.add(connection)
        self._idle_since_s[connection] = now_s

    def remove(self, connection: Connection) -> None:
        """Stop tracking a connection. Idempotent."""
        if connection not in self._handshaking and connection not in self._admitted:
            return
        self._handshaking.pop(connection, None)
        self._admitted.discard(connection)
        self._idle_since_s.pop(connection, None)
        address = _host_of(connection.origin)
        self._counts_by_host[address] -= 1
        if not self._counts_by_host[address]:
            del self._counts_by_host[address]

    def _evict_idle(self, now_s: float) -> bool:
        """Evict the oldest connection that has never sent a request. Return False if none is old enough."""
        while self._idle_since_s:
            # ``_idle_since_s`` lists connections by admission time. It can still include some that have since sent a
            # request.
            connection, since_s = next(iter(self._idle_since_s.items()))
            if connection.has_sent_request:
                del self._idle_since_s[connection]
            elif now_s - since_s < EVICTION_GRACE_S:
                return False
            else:
                self.remove(connection)
                _evict(connection)
                return True
        return False


def _host_of(peer: str) -> str:
    return peer.rpartition(":")[0]


def _evict(connection: Connection) -> None:
    reason = "the broker reached its connection limit and closed this connection because it had not sent a request"
    if connection.protocol.state is State.OPEN:
        connection.send(GoAway(reason, None))
    else:
        connection.send_error(None, Backpressure(reason, retry_after=1))
    connection.flush()
    connection.close()
