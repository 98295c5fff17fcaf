"""Who holds tasks, as a connection: cancels are pushed to where a session claims from, and grants that do not get there
go back.

Both only make faster what happens without them: each heartbeat's reply repeats a cancel, and a lease runs out.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from tq.broker.core.periodic import Propose
from tq.broker.core.request_limits import ITEM_BYTES
from tq.broker.core.requester import Requester
from tq.broker.core.routing import Router
from tq.broker.leader.leases import LeaseTable
from tq.errors import Backpressure, NotLeader
from tq.model.enums import RELEASE
from tq.protocol import messages as m
from tq.statemachine import commands


class LeaseHolders:
    def __init__(self, leases: LeaseTable, propose: Propose, routing: Router) -> None:
        self._leases = leases
        self._propose = propose
        self._router = routing
        self._connections: dict[bytes, Requester] = {}  # session -> where its claims come from

    def set_connection(self, session: bytes, asker: Requester) -> None:
        """The session claims over this connection now."""
        if self._connections.get(session) is not asker:
            self._connections[session] = asker
            asker.on_close[session] = lambda: self._on_connection_closed(session, asker)

    def on_session_ended(self, session: bytes) -> None:
        asker = self._connections.pop(session, None)
        if asker is not None:
            asker.on_close.pop(session, None)

    def push_cancels(self, cancels: list[tuple[bytes, int, bytes, int]]) -> None:
        """``(id, fence, session, grace_ms)`` of running tasks that were cancelled: tell who holds them."""
        for id, fence, session, grace_ms in cancels:
            self._leases.mark_cancelled(fence, grace_ms)
            asker = self._connections.get(session)
            if asker is not None:
                asker.send(m.CancelRunning(session, [[id, fence, grace_ms]]))

    def release(self, session: bytes, held: list[tuple[bytes, int]]) -> None:
        """``(id, fence)`` of tasks that nobody has begun: no attempt, no crash. If
        that is refused, their leases run out."""
        if not held or not self._router.is_serving:
            return
        try:
            self._propose(
                release_command(session, held), len(held), len(held) * ITEM_BYTES, lambda _answer, _index: None
            )  # fmt: skip
        except (NotLeader, Backpressure):
            return

    def _on_connection_closed(self, session: bytes, asker: Requester) -> None:
        if self._connections.get(session) is asker:
            del self._connections[session]


def release_command(session: bytes, held: Iterable[Sequence[Any]]) -> commands.Report:
    """Gives back what the session holds, ``(id, fence)`` each: no attempt, no crash."""
    return commands.Report(session, [[id, fence, RELEASE, None] for id, fence in held], 0)
