"""Leadership given to another node: when this one stops, when its clock is wrong, or when somebody asks for it."""

from __future__ import annotations

from tq.broker.cluster.clock_skew import ClockSkewMonitor, ClockState
from tq.broker.core.context import NodeContext
from tq.errors import Backpressure, InvalidRequest

RETRY_INTERVAL_MS = 5_000
"""Between two tries of a leader that should not lead."""


class LeadershipTransfer:
    def __init__(self, context: NodeContext, watch: ClockSkewMonitor) -> None:
        self._node = context.node
        self._node_id = context.id
        self._clock = context.clock
        self._clock_skew = watch
        self._reachable = context.router.reachable
        self._wake = context.wake
        self._log = context.log
        self._next_attempt_ms = context.clock.monotonic_ms()

    @property
    def is_in_progress(self) -> bool:
        return self._node.transfer_target is not None

    def try_start(self, why: str) -> bool:
        """To whoever has most, of those that can be reached and whose clock is right. False if there is none, or this
        node does not lead. Role and leader tell how it ended; it is over after the longest election time-out."""
        able = self._eligible_peers()
        if not self._node.is_leader or not able:
            return False
        self._start(None, able, why)
        return True

    def handle_request(self, leader: str | None, to: str | None) -> dict[str, str | None]:
        """Let another node lead: ``to``, or the fittest. Where another than ``leader`` leads it is
        done already. Raises as ``begin_to``."""
        me = self._node_id
        if to == me or leader not in (None, me):
            return {"leader": me, "to": None}
        return {"leader": me, "to": self.start_to(to)}

    def start_to(self, target: str | None) -> str:
        """Because somebody asks for it: to this node, or to whom ``begin`` would choose. Returns who is to lead.

        Raises:
            NotLeader: this node does not lead.
            InvalidRequest: there is no such node, or it should not lead now; the message says why.
            Backpressure: another one is to lead, which is under way.
        """
        node = self._node
        if (under_way := node.transfer_target) is not None:
            if target not in (None, under_way):
                raise Backpressure(
                    f"a leadership transfer to {under_way} is already in progress. Nothing was changed", retry_after=1
                )
            return under_way
        able = self._eligible_peers()
        if target is None:
            if not able:
                raise InvalidRequest(
                    "cannot transfer leadership: no other voter is reachable and has a correct clock. Run `tq "
                    "cluster-status` for details"
                )
        elif target not in node.membership.voters:
            others = [voter for voter in node.membership.voters if voter not in (target, node.leader_id)]
            raise InvalidRequest.of(
                "to", target, f"must be one of the other voters: {', '.join(others) or 'there are none'}"
            )
        elif target not in able:
            why = "its clock is out of sync" if target in self._reachable else "it is unreachable"
            raise InvalidRequest(f"cannot transfer leadership to {target}: {why}. Run `tq cluster-status` for details")
        return self._start(target, able, "requested by an operator")

    def run_once(self) -> None:
        """For a leader: one with a wrong clock gives way, if another can lead."""
        now_ms = self._clock.monotonic_ms()
        is_wrong = self._clock_skew.state is ClockState.FAR
        if is_wrong and now_ms >= self._next_attempt_ms and not self.is_in_progress:
            self._next_attempt_ms = now_ms + RETRY_INTERVAL_MS
            self.try_start("this node's clock is out of sync")

    def _eligible_peers(self) -> list[str]:
        return [
            peer
            for peer in self._node.membership.peers
            if peer in self._reachable and not self._clock_skew.is_too_skewed(peer)
        ]

    def _start(self, target: str | None, able: list[str], why: str) -> str:
        target = self._node.transfer_leadership(target, among=able)
        self._log.info("transferring leadership", to=target, reason=why)
        self._wake()
        return target
