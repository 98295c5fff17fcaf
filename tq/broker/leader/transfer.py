"""Leadership transfer: when the leader stops, when its clock is too far off, or on an operator's request."""

from collections.abc import Collection

from tq.broker.cluster.clock_skew import ClockSkewMonitor, ClockState
from tq.broker.core.context import NodeContext
from tq.errors import Backpressure, InvalidRequest

RETRY_INTERVAL_MS = 5_000
"""The interval between two transfer attempts by a leader whose clock is too far off."""


class LeadershipTransfer:
    """Chooses the next leader and starts the Raft leadership transfer."""

    def __init__(self, context: NodeContext, clock_skew: ClockSkewMonitor) -> None:
        self._node = context.node
        self._node_id = context.id
        self._clock = context.clock
        self._clock_skew = clock_skew
        self._reachable = context.router.reachable
        self._wake = context.wake
        self._log = context.log
        # The earliest time at which a wrong clock may start another transfer.
        self._next_attempt_ms = context.clock.monotonic_ms()

    @property
    def is_in_progress(self) -> bool:
        return self._node.transfer_target is not None

    def try_start(self, reason: str, among: Collection[str] | None = None) -> bool:
        """Start a transfer to the most up-to-date eligible voter, and return whether it started. ``reason`` is logged.

        No transfer starts if this node is not the leader or no voter is eligible. This method does not wait. A transfer
        ends within the longest election timeout, and it has succeeded if this node is then no longer the leader.
        ``among`` restricts the choice of voters.
        """
        eligible = [peer for peer in self._eligible_peers() if among is None or peer in among]
        if not self._node.is_leader or not eligible:
            return False
        self._start(None, eligible, reason)
        return True

    def handle_request(self, expected_leader: str | None, target: str | None) -> dict[str, str | None]:
        """Handle a request to transfer leadership to ``target``, or to any eligible voter if ``target`` is None.

        Return this node's ID as ``leader`` and the chosen node as ``to``. No transfer starts, and ``to`` is None, in
        two cases: this node is itself the target, or ``expected_leader`` names another node, so leadership has already
        moved. Raises the same errors as ``start_to``.
        """
        node_id = self._node_id
        if target == node_id or expected_leader not in (None, node_id):
            return {"leader": node_id, "to": None}
        return {"leader": node_id, "to": self.start_to(target)}

    def start_to(self, target: str | None) -> str:
        """Start a requested transfer to ``target``, or to the best eligible voter if it is None. Return the chosen
        node.

        Raises:
            NotLeader: This node is not the leader.
            InvalidRequest: The target is not a voter or is not eligible.
            Backpressure: A transfer to another node is in progress.
        """
        node = self._node
        if (current_target := node.transfer_target) is not None:
            if target not in (None, current_target):
                raise Backpressure(
                    f"a leadership transfer to {current_target} is already in progress. Nothing was changed",
                    retry_after=1,
                )
            return current_target
        eligible = self._eligible_peers()
        if target is None:
            if not eligible:
                raise InvalidRequest(
                    "cannot transfer leadership: no other voter is reachable and has a correct clock. Run `tq "
                    "cluster-status` for details"
                )
        elif target not in node.membership.voters:
            others = [voter for voter in node.membership.voters if voter not in (target, node.leader_id)]
            raise InvalidRequest.of(
                "to", target, f"must be one of the other voters: {', '.join(others) or 'there are none'}"
            )
        elif target not in eligible:
            reason = "its clock is out of sync" if target in self._reachable else "it is unreachable"
            raise InvalidRequest(
                f"cannot transfer leadership to {target}: {reason}. Run `tq cluster-status` for details"
            )
        return self._start(target, eligible, "requested by an operator")

    def run_once(self) -> None:
        """Transfer leadership if this leader's clock is too far off and another voter is eligible."""
        now_ms = self._clock.monotonic_ms()
        is_too_skewed = self._clock_skew.state is ClockState.FAR
        if is_too_skewed and now_ms >= self._next_attempt_ms and not self.is_in_progress:
            self._next_attempt_ms = now_ms + RETRY_INTERVAL_MS
            self.try_start("this node's clock is out of sync")

    def _eligible_peers(self) -> list[str]:
        return [
            peer
            for peer in self._node.membership.peers
            if peer in self._reachable and not self._clock_skew.is_too_skewed(peer)
        ]

    def _start(self, target: str | None, eligible: list[str], reason: str) -> str:
        """Start a transfer to ``target``, or to the most up-to-date eligible node, and return the chosen node."""
        target = self._node.transfer_leadership(target, among=eligible)
        self._log.info("transferring leadership", to=target, reason=reason)
        self._wake()
        return target
