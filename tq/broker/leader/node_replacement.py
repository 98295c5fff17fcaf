"""A member comes back with another data directory: the leader's part. docs/backup.md has the operator's,
raft/voting.py what the log says of it, and why that is safe.

Whoever asks is answered when the entry that admits the directory is committed. All of it may be asked again: for a
directory that is admitted already, the answer is the same.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from tq import limits
from tq.errors import Backpressure, InvalidRequest, NotLeader, TqError
from tq.raft.log.voter_lists import MemberRecord
from tq.raft.node import Node

WAITING_MAX: Final = 100  # to be told

AdmissionCallback = Callable[[dict[str, Any] | TqError], None]


class NodeReplacement:
    """
    Args:
        reachable: who can be reached, always as it is now.
        wake: the node has something to do.
    """

    def __init__(
        self, node: Node, node_id: str, cluster_id: bytes, reachable: Collection[str],
        wake: Callable[[], None], log: Any,
    ) -> None:  # fmt: skip
        self._node = node
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._reachable = reachable
        self._wake = wake
        self._log = log
        self._waiting: list[tuple[str, bytes, AdmissionCallback]] = []

    def replace(self, name: object, incarnation: object, done: AdmissionCallback) -> None:
        """Admit ``incarnation`` for ``name``; None: say whether that could be done now, and do nothing.

        Raises NotLeader, Backpressure, InvalidRequest: nothing was done, and ``done`` is not called.
        """
        name = parse_node_id(name)
        if incarnation is None:
            self._check_can_replace(name)
            done({})
            return
        if not isinstance(incarnation, bytes) or len(incarnation) != limits.ID_BYTES:
            raise InvalidRequest.of("incarnation", incarnation, f"must be {limits.ID_BYTES} bytes long")
        self.check_capacity()
        seat = self._node.membership.records.get(name)
        is_admitted = seat is not None and seat.incarnation == incarnation
        if not (is_admitted or self.is_pending(name, incarnation)):
            self._check_can_replace(name)
            _, index = self._node.replace_voter(name, incarnation)
            self._log.warning("replacing a node's data directory", peer=name, index=index)
        self.wait_for_admission(name, incarnation, done)

    def is_pending(self, name: str, incarnation: bytes) -> bool:
        return any(waiting[:2] == (name, incarnation) for waiting in self._waiting)

    def wait_for_admission(self, name: str, incarnation: bytes, done: AdmissionCallback) -> None:
        """``done`` hears when the log admits that directory."""
        self._waiting.append((name, incarnation, done))
        self._wake()
        self.run_once()

    def check_capacity(self) -> None:
        """For one more. Raises Backpressure."""
        if len(self._waiting) >= WAITING_MAX:
            raise Backpressure(
                f"{WAITING_MAX} membership changes are already pending, which is the limit. Try again later",
                retry_after=1,
            )

    def run_once(self) -> None:
        """After each turn: who waits for what is committed now is answered."""
        if not self._waiting:
            return
        node = self._node
        waiting, self._waiting = self._waiting, []
        for name, incarnation, done in waiting:
            seat: MemberRecord | None = node.membership.records.get(name)
            if seat is None or seat.incarnation != incarnation or seat.index > node.commit_queue.commit_index:
                self._waiting.append((name, incarnation, done))
            else:
                members = {id: known.incarnation for id, known in node.membership.records.items()}
                done({"cluster": self._cluster_id, "index": seat.index, "members": members})

    def on_leadership_lost(self) -> None:
        """This node leads no more: what was asked for may have been cut away."""
        waiting, self._waiting = self._waiting, []
        for _name, _incarnation, done in waiting:
            done(NotLeader("this node is no longer the leader. Try again", retry_after=0.1))

    def check_is_leader(self) -> None:
        """Raises NotLeader."""
        if not self._node.is_leader:
            raise NotLeader("this node is not the leader", retry_after=0.1)

    def _check_can_replace(self, name: str) -> None:
        """Raises NotLeader, InvalidRequest: it would do harm, or could not come to its end."""
        node = self._node
        self.check_is_leader()
        if name == self._node_id:
            raise InvalidRequest(f"cannot rebuild {name}: it is running and is the leader. Stop its broker first")
        if name not in node.membership.records:
            raise InvalidRequest.of("node", name, f"must be a cluster member: {', '.join(node.membership.members)}")
        reachable = self._reachable
        if name in reachable:
            raise InvalidRequest(
                f"cannot rebuild {name}: it is still running with its current data directory. Stop its broker first"
            )
        left = [voter for voter in node.membership.voters if voter != name]
        self.check_quorum(left, f"cannot rebuild {name}", at_least=2)

    def check_quorum(self, left: list[str], what: str, *, at_least: int = 1) -> None:
        """Raises InvalidRequest: those that are left could not go on by themselves."""
        able = [voter for voter in left if voter == self._node_id or voter in self._reachable]
        needed = max(len(left) // 2 + 1, at_least)
        if len(able) < needed:
            raise InvalidRequest(
                f"{what}: at least {needed} of the other voters must be reachable to keep a quorum (reachable now: "
                f"{', '.join(able) or 'none'}). Start the nodes that are down, then try again"
            )


def parse_node_id(given: object) -> str:
    """Raises InvalidRequest: it is none."""
    if not isinstance(given, str):
        raise InvalidRequest.of("node", given, "must be a node ID")
    return given


def parse_node_ids(field: str, given: object) -> list[str]:
    """Raises InvalidRequest: they are none."""
    if not isinstance(given, list) or not all(isinstance(name, str) for name in given):
        raise InvalidRequest.of(field, given, "must be a list of node IDs")
    return list(dict.fromkeys(given))
