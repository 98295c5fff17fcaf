"""No request without an answer: what a broker has read and could write, it answers in bounded time."""

from __future__ import annotations

from collections.abc import Iterable

from tq import limits
from tq.protocol import messages as m
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.client import SimClient

RESPONSE_TIMEOUT_MS = 12_000
"""For a peer to be given up (PEER_SILENCE_MS), and a leader elected, twice over."""


def response_timeout_ms(message: m.Message) -> int:
    """How long the answer may take while the broker that was asked runs."""
    wait_ms: int = getattr(message, "wait_ms", 0)
    if getattr(message, "min_index", 0) or getattr(message, "linearizable", False):
        wait_ms += limits.CLAIM_WAIT_MS_MAX  # what a read waits for its index
    return RESPONSE_TIMEOUT_MS + wait_ms


def check_answered(clients: Iterable[SimClient], running_ms: int) -> None:
    """``running_ms``: how long the broker has run, pauses left out."""
    for client in clients:
        socket = client.socket
        if (
            not client.pending_requests
            or not client.reads
            or socket.to_broker
            or socket.to_peer
            or client.connection.unsent_bytes
        ):
            continue  # nothing is owed, or it has not come to that
        for rid, message in client.pending_requests.items():
            asked_ms = client.pending_since_ms.setdefault(rid, running_ms)
            if running_ms - asked_ms > response_timeout_ms(message):
                raise InvariantViolation(
                    f"{client.node} has not answered in {running_ms - asked_ms} ms: {message!r:.300}"
                )
