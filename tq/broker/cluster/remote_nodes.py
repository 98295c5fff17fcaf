"""The other nodes of the cluster: what is relayed between them, what each reports of itself, and what follows for
clocks and versions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tq.broker.authn.authentication import Who
from tq.broker.cluster.address_change import Moving
from tq.broker.cluster.clock_skew import ClockState, ClockWatch
from tq.broker.cluster.format_gate import Formats
from tq.broker.cluster.relay import Relay, WayBack
from tq.broker.cluster.status_fanout import Gather, Status
from tq.broker.core.connection import Connection
from tq.broker.core.context import NodeContext
from tq.raft.transport.frames import CHANNEL_FORWARD, CHANNEL_STATUS
from tq.statemachine.commands import FORMAT, KeyCreate
from tq.statemachine.format_version import stored


class OtherNodes:
    def __init__(
        self,
        context: NodeContext,
        open_connection: Callable[[WayBack, str, Who | None], Connection],
        own_status: Callable[[], Status],
        on_status: Callable[[str, Status], None],
        own_history: Callable[[Any], Status],
    ) -> None:
        """open_connection: see ``Relay``. The others: see ``Gather``."""
        node, send, others = context.node, context.send, context.others
        self._others = others
        self._log = context.log
        self.relay = Relay(
            context.random,
            lambda peer, message: send(peer, CHANNEL_FORWARD, message),
            open_connection,
            self._knows_keys,
        )
        self.gather = Gather(
            others, lambda peer, message: send(peer, CHANNEL_STATUS, message), own_status, context.deadlines, on_status,
            own_history,
        )  # fmt: skip
        self.clock_watch = ClockWatch(
            context.clock, others, context.voters, self.gather.ask, self._clock_changed
        )  # fmt: skip
        self.formats = Formats(
            context.id, lambda: node.voting.members, lambda: stored(context.store.txn), self.gather.ask
        )  # fmt: skip
        self.moving = Moving(context, lambda: self.formats.refusal(FORMAT))

    def with_history(self) -> list[str]:
        """Those that know such questions."""
        return [peer for peer in self._others if self._knows_keys(peer)]

    def _knows_keys(self, peer: str) -> bool | None:
        return self.formats.knows(peer, KeyCreate.SINCE)

    def _clock_changed(self, before: ClockState) -> None:
        watch = self.clock_watch
        if watch.state is ClockState.OK:
            self._log.info("clock is back in sync with the other nodes", offset_ms=watch.offset_ms)
        else:
            self._log.warning(
                "clock skew is too large for this node to be the leader. Synchronize its clock, for example with "
                "`chronyc makestep`"
                if watch.state is ClockState.FAR
                else "clock differs from the other nodes' clocks",
                offset_ms=watch.offset_ms,
                before=before.value,
            )
