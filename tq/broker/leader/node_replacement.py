"""The leader's handling of a member that returns with a new data directory.

docs/operations/failures.md describes the operator's procedure. ``raft/membership/changes.py`` describes the log entries
and why they are safe.

The requester gets its response when the entry that admits the directory is committed. Requests are idempotent: a
directory that is already admitted produces the same response again.
"""

from collections.abc import Callable, Collection
from typing import Any, Final

from tq import limits
from tq.errors import Backpressure, InvalidRequest, NotLeader, TqError
from tq.raft.log.voter_lists import MemberRecord
from tq.raft.node import Node

WAITING_MAX: Final = 100  # The limit on requests that are waiting for a commit.

AdmissionCallback = Callable[[dict[str, Any] | TqError], None]


class NodeReplacement:
    """Admits new data directories, and notifies requesters when a replacement, addition or removal is committed.

    Args:
        reachable: A live view of the reachable nodes.
        wake: Requests a Raft turn.
    """

    def __init__(
        self,
        node: Node,
        node_id: str,
        cluster_id: bytes,
        reachable: Collection[str],
        wake: Callable[[], None],
        log: Any,
    ) -> None:
        self._node = node
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._reachable = reachable
        self._wake = wake
        self._log = log
        # The requests that wait for a commit, as (node ID, incarnation, log index, callback).
        self._waiting: list[tuple[str, bytes, int, AdmissionCallback]] = []
        self._removals: list[tuple[int, int, AdmissionCallback]] = []  # (term, log index, callback)

    def replace(self, name: object, incarnation: object, done: AdmissionCallback, *, is_repair: bool = False) -> None:
        """Let the member ``name`` rejoin the cluster with a new data directory, for example after it lost its disk.

        ``incarnation`` is the new directory's ID. ``done`` is called when the log entry that admits the directory is
        committed. If ``incarnation`` is None, this only validates that a replacement is possible, and calls ``done``
        immediately. ``is_repair`` means that ``NodeRepair`` has validated the request, and the member may be running.

        Raises:
            NotLeader, Backpressure, InvalidRequest: Nothing was changed, and ``done`` is not called.
        """
        name = parse_node_id(name)
        if incarnation is None:
            self._check_can_replace(name)
            done({})
            return
        if not isinstance(incarnation, bytes) or len(incarnation) != limits.ID_BYTES:
            raise InvalidRequest.of("incarnation", incarnation, f"must be {limits.ID_BYTES} bytes long")
        self.check_capacity()
        record = self._node.membership.records.get(name)
        is_admitted = record is not None and record.incarnation == incarnation
        # A repeated request proposes nothing new, and only waits for the existing log entry.
        if not (is_admitted or self.is_pending(name, incarnation)):
            if not is_repair:
                self._check_can_replace(name)
            _, index = self._node.replace_voter(name, incarnation)
            self._log.warning("replacing a node's data directory", peer=name, index=index)
        self.wait_for_admission(name, incarnation, done)

    def is_pending(self, name: str, incarnation: bytes) -> bool:
        """Return whether a request is already waiting for this directory to be admitted."""
        return any(waiting[:2] == (name, incarnation) for waiting in self._waiting)

    def wait_for_admission(self, name: str, incarnation: bytes, done: AdmissionCallback, index: int = 0) -> None:
        """Call ``done`` once the log entry is committed that admits this incarnation of the node ``name``.

        The entry at ``index``, which may cancel the node's removal, must be committed too. Both may be committed
        already, so this also checks immediately.
        """
        self._waiting.append((name, incarnation, index, done))
        self._wake()
        self.run_once()

    def wait_for_removal(self, index: int, done: AdmissionCallback) -> None:
        """Call ``done`` with the members once the log entry at ``index``, which starts a removal, is committed.

        An earlier response could acknowledge a removal that the next leader never receives.
        """
        self._removals.append((self._node.term, index, done))
        self._wake()
        self.run_once()

    def check_capacity(self) -> None:
        """Raise Backpressure if too many membership requests are already waiting to be committed."""
        if len(self._waiting) + len(self._removals) >= WAITING_MAX:
            raise Backpressure(
                f"{WAITING_MAX} membership changes are already pending, which is the limit. Try again later",
                retry_after=1,
            )

    def run_once(self) -> None:
        """Respond to the requests whose log entries are now committed."""
        if not self._waiting and not self._removals:
            return
        node = self._node
        removals, self._removals = self._removals, []
        for term, index, done in removals:
            if node.term == term and index <= node.commit_queue.commit_index:
                done({"members": node.membership.members})
            else:
                self._removals.append((term, index, done))
        waiting, self._waiting = self._waiting, []
        for name, incarnation, index, done in waiting:
            record: MemberRecord | None = node.membership.records.get(name)
            commit_index = node.commit_queue.commit_index
            if record is None or record.incarnation != incarnation or max(record.index, index) > commit_index:
                self._waiting.append((name, incarnation, index, done))
            else:
                members = {id: member.incarnation for id, member in node.membership.records.items()}
                done({"cluster": self._cluster_id, "index": record.index, "members": members})

    def on_leadership_lost(self) -> None:
        """Fail the membership requests that are not committed yet. The next leader may overwrite them."""
        waiting, self._waiting = self._waiting, []
        removals, self._removals = self._removals, []
        for done in [*(request[-1] for request in waiting), *(request[-1] for request in removals)]:
            done(NotLeader("this node is no longer the leader. Try again", retry_after=0.1))

    def check_is_leader(self) -> None:
        """Raise NotLeader unless this node is the leader."""
        if not self._node.is_leader:
            raise NotLeader("this node is not the leader", retry_after=0.1)

    def _check_can_replace(self, name: str) -> None:
        """Raise NotLeader or InvalidRequest if giving this member a new data directory is unsafe or could not complete.

        Users request this with ``tq cluster rebuild``, so the messages call it a rebuild.
        """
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
        remaining = [voter for voter in node.membership.voters if voter != name]
        # The member has lost its data and cannot vote, so the other voters must form a quorum without it. With a single
        # other voter, that is impossible.
        self.check_quorum(remaining, f"cannot rebuild {name}", at_least=2)

    def check_quorum(self, voters: list[str], error_prefix: str, *, at_least: int = 1) -> None:
        """Raise InvalidRequest unless a majority of ``voters``, and at least ``at_least`` of them, is reachable.

        ``voters`` are those that have to commit a membership change, so they exclude the node that it concerns.
        """
        available = [voter for voter in voters if voter == self._node_id or voter in self._reachable]
        needed = max(len(voters) // 2 + 1, at_least)
        if len(available) < needed:
            raise InvalidRequest(
                f"{error_prefix}: at least {needed} of the other voters must be reachable to keep a quorum "
                f"(reachable now: {', '.join(available) or 'none'}). Start the nodes that are down, then try again"
            )


def parse_node_id(value: object) -> str:
    """Return ``value`` as a node ID. Raise InvalidRequest if it is not a string."""
    if not isinstance(value, str):
        raise InvalidRequest.of("node", value, "must be a node ID")
    return value


def parse_node_ids(field: str, value: object) -> list[str]:
    """Return ``value`` as a list of distinct node IDs. Raise InvalidRequest if it is not a list of strings."""
    if not isinstance(value, list) or not all(isinstance(name, str) for name in value):
        raise InvalidRequest.of(field, value, "must be a list of node IDs")
    return list(dict.fromkeys(value))
