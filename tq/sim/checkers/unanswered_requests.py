"""Checks that a broker responds in bounded time to every request that it has read, if it can write to the client."""

from collections.abc import Iterable

from tq import limits
from tq.protocol import messages as m
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.client import SimClient

RESPONSE_TIMEOUT_MS = 12_000
"""Twice the time needed to detect a silent peer (``PEER_SILENCE_MS``) and elect a new leader."""


def response_timeout_ms(message: m.Message) -> int:
    """Return how long a running broker may take to respond to ``message``."""
    # A long poll asks the broker to wait.
    wait_ms: int = getattr(message, "wait_ms", 0)
    if getattr(message, "min_index", 0) or getattr(message, "linearizable", False):
        # Such a read may wait this long for the node to apply the log entries that the read must reflect.
        wait_ms += limits.CLAIM_WAIT_MS_MAX
    return RESPONSE_TIMEOUT_MS + wait_ms


def check_answered(clients: Iterable[SimClient], running_ms: int) -> None:
    """Raise ``InvariantViolation`` if a response is overdue. ``running_ms`` is the broker's unpaused uptime."""
    for client in clients:
        socket = client.socket
        if (
            not client.pending_requests
            or not client.is_reading
            or socket.to_broker
            or socket.to_client
            or client.connection.unsent_bytes
        ):
            continue  # Nothing is pending, or the delay is not the broker's fault because data is still in transit.
        for rid, message in client.pending_requests.items():
            since_ms = client.pending_since_ms.setdefault(rid, running_ms)
            if running_ms - since_ms > response_timeout_ms(message):
                raise InvariantViolation(
                    f"{client.node} has not responded for {running_ms - since_ms} ms to {message!r:.300}"
                )
