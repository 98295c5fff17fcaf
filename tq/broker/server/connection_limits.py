"""How many connections there is room for, and who gives way where there is none.

The journal, the store and snapshots open files while a broker runs, and one that cannot be opened ends it. So
connections get what is left of the process's descriptors, and no more is accepted, however many come.

Who only knocks keeps nobody out. Connections that have not said HELLO have a bound of their own, at which the oldest
goes: to refuse the newest is what would keep clients out. And where clients have no room, the one goes that has asked
for nothing the longest.
"""

from __future__ import annotations

import resource
from collections import Counter
from typing import Final

import attrs
import structlog

from tq import limits
from tq.broker.core.connection import Connection
from tq.errors import Backpressure, ConfigError
from tq.protocol.connection import State
from tq.protocol.messages import GoAway
from tq.raft.transport.preauth_throttle import PreauthBudget

FILES_MAX: Final = 48
"""Descriptors for all but connections, with a snapshot made, another one read and a
new segment of the log: twice as many."""
RESERVED_DESCRIPTORS: Final = 256
"""More than is needed, for files and other nodes, where there is plenty."""
PEER_CONNECTIONS: Final = 3
"""Of another node: dialed, accepted, and the accepted one before that."""
HEALTH_CONNECTIONS_MAX: Final = 32
HEALTH_CONNECTIONS_MIN: Final = 2
HANDSHAKES_MIN: Final = 2
EVICTION_GRACE_S: Final = 1.0
"""So long a connection may take until it asks for something, whatever happens."""


@attrs.frozen
class ConnectionBudget:
    """Connections of clients and workers, of those who have not said HELLO, and of those who look at the pages of
    health and metrics."""

    clients: int
    handshakes: int
    health: int


def raise_open_file_limit() -> None:
    """As many as this process may have. The usual limit is low for the sake of programs that use select()."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError) as error:  # some systems allow less than they say
        structlog.get_logger("tq.broker").warning("could not raise the open file limit", soft=soft, error=str(error))


def compute_budget(descriptors: int, clients_max: int, others: int) -> ConnectionBudget:
    """Of so many descriptors. others: nodes of the cluster beside this one.

    Raises:
        ConfigError: they are too few for a broker.
    """
    needed = FILES_MAX + (limits.PEER_UNAUTHENTICATED_MAX + PEER_CONNECTIONS * others if others else 0)
    left = descriptors - max(needed, min(RESERVED_DESCRIPTORS, descriptors // 4))
    pages = max(HEALTH_CONNECTIONS_MIN, min(HEALTH_CONNECTIONS_MAX, left // 8))
    knocks = max(HANDSHAKES_MIN, min(limits.HANDSHAKES_MAX, left // 4))
    if left <= pages + knocks:
        raise ConfigError(
            f"the open file limit is {descriptors}, but a broker needs more than {needed + pages + knocks}. Raise it "
            "with `ulimit -n`, or with LimitNOFILE= in the systemd unit"
        )
    return ConnectionBudget(min(clients_max, left - pages - knocks), knocks, pages)


def process_budget(clients_max: int, others: int) -> ConnectionBudget:
    """Of this process. Raises ConfigError."""
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if descriptors == resource.RLIM_INFINITY:
        return ConnectionBudget(clients_max, limits.HANDSHAKES_MAX, HEALTH_CONNECTIONS_MAX)
    found = compute_budget(descriptors, clients_max, others)
    if found.clients < clients_max:
        structlog.get_logger("tq.broker").warning(
            "the open file limit allows fewer connections than limits.connections_max. Raise it with `ulimit -n`",
            connections=found.clients, connections_max=clients_max, descriptors=descriptors,
        )  # fmt: skip
    return found


class ConnectionLimits:
    """For ``most`` connections of clients and workers that have said HELLO, and ``knocks_max`` that have not.

    address_max: of one address; 0: no bound, for there may be many behind one.
    """

    def __init__(self, clients_max: int, handshakes_max: int = limits.HANDSHAKES_MAX, address_max: int = 0) -> None:
        self.clients_max = clients_max
        self._handshakes_max = handshakes_max
        self._address_max = address_max
        self._handshaking: dict[Connection, None] = {}  # the oldest first
        self._admitted: set[Connection] = set()
        self._idle_since_s: dict[Connection, float] = {}  # since when; the oldest first, and some that have asked since
        self._counts_by_host: Counter[str] = Counter()  # of all of them
        self.preauth_throttle = PreauthBudget()

    def is_flooded_by(self, peer: str) -> bool:
        """Its address has so many that not even a word is wasted on another one."""
        return 0 < self._address_max * 2 <= self._counts_by_host[_host_of(peer)]

    def add(self, connection: Connection) -> None:
        """It was accepted, and nothing is known of it."""
        if len(self._handshaking) >= self._handshakes_max:
            oldest = next(iter(self._handshaking))
            self.remove(oldest)
            _evict(oldest)
        self._handshaking[connection] = None
        self._counts_by_host[_host_of(connection.origin)] += 1

    def admit(self, connection: Connection, now_s: float) -> None:
        """It says HELLO. Raises Backpressure: all others are at work, or have just come."""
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
        """Idempotent."""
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
        while self._idle_since_s:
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
    why = "the broker reached its connection limit and closed this connection because it had not sent a request"
    if connection.protocol.state is State.OPEN:
        connection.send(GoAway(why, None))
    else:
        connection.send_error(None, Backpressure(why, retry_after=1))
    connection.flush()
    connection.close()
