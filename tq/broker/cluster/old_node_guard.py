"""Keeps this node from stopping a running cluster whose release cannot read the format ``OLDEST_LIVE``.

A leader writes every entry in that format or a newer one, and a node stops at an entry that it cannot read. These rules
apply until this node's state has reached the format, which is also the case in a new cluster:

- The node exits when a member reports an older format. It has written nothing that its previous release cannot read.
- As the leader, it writes nothing until a quorum has reported the format. The nodes that elected it may be old ones
  that have disconnected since, and they would stop when they return.
- It also waits for the reports of the other reachable members, but only for ``REPORT_WAIT_MS``. Unreachable and silent
  members are ignored, so that a cluster that has lost a node still opens. An old node that returns stops at the first
  new entry or cannot verify the leader's snapshot, and continues once it is upgraded.
- It sends no requests to a member that has not reported, because an old node may stop at a message that it cannot
  parse.
"""

from collections.abc import Callable, Collection
from typing import Final

from tq import limits
from tq.broker.cluster.format_gate import FormatGate
from tq.errors import Unsupported
from tq.protocol.broker_release import OLDEST_RELEASE
from tq.statemachine.log_formats import OLDEST_LIVE
from tq.system import Clock

REPORT_WAIT_MS: Final = 5 * limits.SECOND_MS
"""How long after a member has connected the leader waits for its report."""


class OldNodeGuard:
    """Applies the rules above to the reports that ``gate`` has collected.

    Args:
        voters: Returns the IDs of the voters.
        members: Returns the IDs of all members, including those without a vote.
    """

    def __init__(
        self,
        node_id: str,
        voters: Callable[[], Collection[str]],
        members: Callable[[], Collection[str]],
        gate: FormatGate,
        clock: Clock,
    ) -> None:
        self._node_id = node_id
        self._voters = voters
        self._members = members
        self._gate = gate
        self._clock = clock
        self._outdated: set[str] = set()

    def check_peer(self, peer: str) -> None:
        """Raise Unsupported, which stops this node, if ``peer`` has reported a release that is too old."""
        if not self._gate.is_in_use(OLDEST_LIVE) and self._gate.supports(peer, OLDEST_LIVE) is False:
            raise Unsupported(
                f"{self._node_id} cannot run alongside {peer}, whose tq version is older than {OLDEST_RELEASE}. "
                f"Either stop all nodes, upgrade them and start them again, or run {OLDEST_RELEASE} on every "
                f"node first for a rolling upgrade. Until then, {self._node_id} can run its previous version again",
                detail={"nodes": [peer]},
            )

    def take_warning(self, peer: str) -> str | None:
        """Return a warning once if ``peer`` is too old, because a node that needs a snapshot does not notice that."""
        if self._gate.supports(peer, OLDEST_LIVE) is not False:
            self._outdated.discard(peer)
        elif peer not in self._outdated:
            self._outdated.add(peer)
            return f"upgrade tq on {peer}, which cannot follow the log with a version before {OLDEST_RELEASE}"
        return None

    def run_once(self) -> None:
        """Query the reachable members whose report is missing, because a query or its response can be lost."""
        if not self._gate.is_in_use(OLDEST_LIVE):
            for peer in self._members():
                if peer in self._gate.connected_ms:
                    self._gate.supports(peer, OLDEST_LIVE)  # This queries a peer that has not reported.

    def may_send_to(self, peer: str) -> bool:
        """Return whether this node may forward requests and send queries for statistics to ``peer``."""
        return self._gate.is_in_use(OLDEST_LIVE) or bool(self._gate.supports(peer, OLDEST_LIVE))

    def may_write(self) -> bool:
        """Return whether this node, as the leader, may append an entry to the log."""
        gate = self._gate
        if gate.is_in_use(OLDEST_LIVE):
            return True
        confirmed = {self._node_id}
        for peer in self._members():
            if (connected_ms := gate.connected_ms.get(peer)) is None:
                continue
            if gate.supports(peer, OLDEST_LIVE):
                confirmed.add(peer)
            elif self._clock.monotonic_ms() < connected_ms + REPORT_WAIT_MS:
                return False
        voters = self._voters()
        return 2 * len(confirmed.intersection(voters)) > len(voters)
