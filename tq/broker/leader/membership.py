"""The leader's handling of requests to add and remove nodes. Every request is idempotent.

docs/operations/membership.md describes the operator's procedure. ``raft/membership/changes.py`` and
``raft/membership/reconciler.py`` describe the log entries and why they are safe.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from tq import limits
from tq.broker.cluster.join import JoinRequest
from tq.broker.core.context import NodeContext
from tq.broker.leader.join_requests import JoinRequests
from tq.broker.leader.node_repair import NodeRepair
from tq.broker.leader.node_replacement import AdmissionCallback, NodeReplacement, parse_node_id, parse_node_ids
from tq.config import PeerEntry
from tq.errors import Backpressure, InvalidRequest, TqError
from tq.model.enums import join_names
from tq.raft.log.damage_messages import describe_removed_node
from tq.raft.log.voter_lists import MemberState
from tq.raft.transport.rejected_peers import RejectedPeer


class MembershipManager:
    """Validates and starts requests to add or remove cluster members.

    Attributes:
        join_requests: The new nodes that are waiting to be added.
    """

    def __init__(self, context: NodeContext, node_replacement: NodeReplacement, repair: NodeRepair) -> None:
        self.join_requests = JoinRequests(context)
        # Returns the nodes whose connections this node currently rejects. This and the next function are placeholders,
        # which `cluster_member.py` replaces with those of the peer transport.
        self.rejections: Callable[[], Mapping[str, RejectedPeer]] = dict
        # Returns why a node's latest connection was rejected, or None.
        self.last_rejection: Callable[[str], str | None] = lambda _name: None
        self._node = context.node
        self._node_id = context.id
        self._address_book = context.router.address_book
        self._reachable = context.router.reachable
        self._has_peer_listener = len(context.config.cluster.peers) > 1
        self._log = context.log
        self._node_replacement = node_replacement
        self._repair = repair

    def plan(self, add: object, remove: object) -> dict[str, Any]:
        """Validate adding and removing these nodes, and describe the outcome without changing anything.

        With two empty lists, the result describes the changes that are already in progress. Its keys are:

        - ``members`` and ``voters``: the current members and voters.
        - ``steps``: the voters after each remaining step of the change.
        - ``replaced``: the nodes in ``add`` that are members and would get a new data directory.
        - ``removed``: the nodes in ``remove`` that were already removed.

        Raises:
            NotLeader: This node is not the leader.
            InvalidRequest: The change is not possible now.
        """
        membership = self._node.membership
        self._node_replacement.check_is_leader()
        to_add, to_remove = parse_node_ids("add", add), parse_node_ids("remove", remove)
        used_addresses = list(self._address_book.nodes)  # Each new node's addresses must differ from all of these.
        for name in to_add:
            if name not in membership.members:
                used_addresses.append(self._check_can_join(name, used_addresses).entry)
        # Adding a member that has lost its disk and reconnected with an empty data directory replaces its old one.
        replaced = [name for name in to_add if self._find_empty_directory(name) is not None]
        for name in replaced:
            # Passing None instead of an incarnation (a data directory's ID) only validates the replacement.
            self._node_replacement.replace(name, None, _ignore_result)
            self._repair.check_source(name)
        for name in to_add:
            if name not in replaced and self._repair.is_needed(name):
                self._repair.check(name)
                replaced.append(name)
        removed = [name for name in to_remove if name in membership.former_members]
        to_remove = [name for name in to_remove if name not in removed]
        for name in to_remove:
            self._check_quorum_without(name)
        steps = membership.plan(to_add, to_remove, self._node.is_unavailable)
        return {
            "members": membership.members,
            "voters": list(membership.voters),
            "steps": [list(voters) for voters in steps],
            "replaced": replaced,
            "removed": removed,
        }

    def add(self, name: object, done: AdmissionCallback) -> None:
        """Add a node that has asked to join, as a non-voting member. It becomes a voter when it has caught up.

        If the node is being removed, this cancels the removal. If it is a member that has connected with an empty data
        directory, that directory replaces its old one. A corrupt member is repaired.

        Raises:
            NotLeader, Backpressure, InvalidRequest: Nothing was changed, and ``done`` is not called.
        """
        name = parse_node_id(name)
        self._node_replacement.check_is_leader()
        if (incarnation := self._find_empty_directory(name)) is not None:
            self._repair.check_source(name)
            self._node_replacement.replace(name, incarnation, done)
            return
        if self._repair.is_needed(name):
            self._node_replacement.replace(name, self._repair.prepare(name), done, is_repair=True)
            return
        self._check_no_change_pending()
        self._node_replacement.check_capacity()
        record = self._node.membership.records.get(name)
        index = self._node.membership.list_index  # A repeated request waits for the entry of the earlier one.
        if record is None:
            request = self._check_can_join(name, self._address_book.nodes)
            # If an earlier request is already adding this node, only wait for the same log entry.
            if not self._node_replacement.is_pending(name, request.incarnation):
                addresses = request.entry.peer, request.entry.client
                member_addresses = {entry.id: (entry.peer, entry.client) for entry in self._address_book.nodes}
                _, index = self._node.add_member(name, request.incarnation, addresses, member_addresses)
                self._log.warning("adding node", peer=name, index=index, address=addresses[0])
        elif record.state is MemberState.LEAVING:
            _, index = self._node.cancel_removal(name)
            self._log.warning("node removal cancelled", peer=name, index=index)
        elif not self._node_replacement.is_pending(name, record.incarnation):
            self._check_connected(name)
        incarnation = request.incarnation if record is None else record.incarnation
        self._node_replacement.wait_for_admission(name, incarnation, done, index)

    def remove(self, name: object, done: AdmissionCallback) -> None:
        """Start removing a node from the cluster, and call ``done`` with the members once that decision is committed.

        If another node was added to replace it, the node leaves only once that replacement can vote. Nothing happens if
        the node is not a member or is already leaving.

        Raises:
            NotLeader, Backpressure, InvalidRequest: Nothing was changed.
        """
        node, name = self._node, parse_node_id(name)
        self._node_replacement.check_is_leader()
        self._check_no_change_pending()
        self._node_replacement.check_capacity()
        record = node.membership.records.get(name)
        index = node.membership.list_index  # A repeated request waits for the entry of the earlier one.
        if record is not None and record.state is not MemberState.LEAVING:
            self._check_quorum_without(name)
            node.membership.plan([], [name], node.is_unavailable)  # Raises if the removal is not possible.
            _, index = node.remove_member(name)
            self._log.warning("removing node", peer=name, index=index)
        self._node_replacement.wait_for_removal(index, done)

    def tick(self) -> None:
        """Expire old requests to join the cluster, and add each requesting node that needs no operator's approval.

        A node is left alone if an earlier ``add`` is still waiting for the admission of its data directory
        (incarnation).
        """
        self.join_requests.run_once()
        for request in self.join_requests.requests:
            if request.is_automatic and not self._node_replacement.is_pending(request.entry.id, request.incarnation):
                with suppress(TqError):  # The next tick tries again.
                    self.add(request.entry.id, _ignore_result)

    def _find_empty_directory(self, name: str) -> bytes | None:
        """Return the ID (incarnation) of the new, empty data directory with which a member is trying to connect.

        This happens after a member has lost its disk. Return None if no such connection is being rejected.

        Raises:
            InvalidRequest: the member is also running with its own directory.
        """
        record, rejection = self._node.membership.records.get(name), self.rejections().get(name)
        if record is None or rejection is None:  # The node is not a member, or its connections are not being rejected.
            return None
        has_new_empty_directory = rejection.is_empty and rejection.ident.incarnation != record.incarnation
        if not has_new_empty_directory:
            return None
        # The member is still running, so the empty directory belongs to a second broker that uses the same node ID.
        if rejection.is_duplicate and name in self._reachable:
            raise InvalidRequest(f"cannot add {name}: {rejection.text}")
        return rejection.ident.incarnation

    def _check_connected(self, name: str) -> None:
        """Raise Backpressure if a member is not connected, because it may return with an empty data directory."""
        if name != self._node_id and name not in self._reachable and self.join_requests.find(name) is None:
            raise Backpressure(
                f"cannot add {name} yet: it is already a member, but is not connected to the leader. Nothing was "
                "changed. Start its broker and try again. If it is running, its log shows why it cannot connect",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )

    def _check_no_change_pending(self) -> None:
        """Raise Backpressure while an earlier change is not in the log yet, because it may concern the same node."""
        if self._node.has_pending_membership:
            raise Backpressure(
                "the previous membership change is still in progress. Nothing was changed. Try again in a moment",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )

    def _check_quorum_without(self, name: str) -> None:
        """Raise InvalidRequest if too few of the other voters are reachable to keep a quorum."""
        remaining = [voter for voter in self._node.membership.voters if voter != name]
        if not remaining:
            raise InvalidRequest(
                f"cannot remove {name}: it is the only voter, and one other node cannot take over its vote. To move a "
                "single node, stop its broker and copy its data directory to the new machine. To move it without "
                "downtime, grow the cluster to three voters first",
                detail={"node": name, "voters": [name]},
            )
        self._node_replacement.check_quorum(remaining, f"cannot remove {name}")

    def _check_can_join(self, name: str, entries: Sequence[PeerEntry]) -> JoinRequest:
        """Validate that the node ``name`` can be added to the cluster now, and return its join request.

        The node must have asked to join, and every running member must be able to reach it. Its addresses must differ
        from those of the nodes in ``entries``. Raises InvalidRequest with the reason if a check fails.
        """
        if not self._has_peer_listener:
            raise InvalidRequest(
                f"cannot add {name}: {self._node_id} runs as a single node and does not accept connections from other "
                f"nodes. In the configuration of {self._node_id}, list it and the new nodes in cluster.peers, and set "
                f"cluster.secret_file. Restart {self._node_id}, then run this command again"
            )
        request = self.join_requests.find(name)
        # The node has not asked to join if its connections are rejected. Report a current rejection, or else an earlier
        # one.
        if (rejection := self.rejections().get(name)) is not None and request is None:
            raise InvalidRequest(f"cannot add {name}: {rejection.text}")
        if (reason := self.last_rejection(name)) is not None and request is None:
            raise InvalidRequest(
                f"cannot add {name}: it is not connected, and its last connection attempt was rejected: {reason}"
            )
        if request is None and name in self._node.membership.former_members:
            raise InvalidRequest(f"cannot add {name} yet: {describe_removed_node(name)}")
        if request is None:
            waiting = [other_request.entry.id for other_request in self.join_requests.requests]
            hint = f" (waiting to be added: {join_names(waiting)})" if waiting else ""
            raise InvalidRequest(
                f"cannot add {name}: no node with that ID has asked to join{hint}. Start its broker. If it is already "
                "running, its log shows why it cannot connect. Its cluster.peers must list a node of this cluster, "
                "and it needs the same cluster secret"
            )
        entry = request.entry
        for node in entries:
            if shared := {entry.peer, entry.client} & {node.peer, node.client}:
                raise InvalidRequest(
                    f"cannot add {name}: its address {min(shared)} already belongs to {node.id}. Correct "
                    f"cluster.peers on {name}. If that machine replaces {node.id}, start it with the ID {node.id}"
                )
        if obstacle := self.join_requests.find_unreachable_from(name):
            if obstacle.is_untried:  # For example, a new leader checks every connection again.
                raise Backpressure(
                    f"cannot add {name} yet: {obstacle.member} is still connecting to it at {entry.peer}. Nothing was "
                    "changed. Try again in a moment",
                    retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
                )
            raise InvalidRequest(
                f"cannot add {name}: {obstacle.member} cannot reach it at {entry.peer}: {obstacle.reason}"
            )
        return request


def _ignore_result(_result: object) -> None:
    """Ignore the result of a change for which no client is waiting."""
