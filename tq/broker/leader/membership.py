"""The leader's part of adding and removing nodes.

docs/deployment.md describes the operator's part. raft/voting.py and raft/growing.py describe the log entries and why
they are safe. Every request is idempotent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from tq import limits
from tq.broker.cluster.join import JoinRequest
from tq.broker.core.context import NodeContext
from tq.broker.leader.join_requests import JoinRequests
from tq.broker.leader.node_replacement import AdmissionCallback, NodeReplacement, parse_node_id, parse_node_ids
from tq.config import PeerEntry
from tq.errors import Backpressure, InvalidRequest, TqError
from tq.model.enums import join_names
from tq.raft.log.damage_messages import describe_removed_node
from tq.raft.log.voter_lists import MemberState
from tq.raft.transport.rejected_peers import RejectedPeer


class MembershipManager:
    """
    Args:
        refusal: why the log may not say yet what older versions of tq cannot read, or None.

    Attributes:
        waiting_room: new nodes, which can be added.
        refusals: returns the nodes that this node currently rejects.
        last_refusal: returns why a node's latest connection was rejected, even if it has stopped connecting.
    """

    def __init__(self, context: NodeContext, replacing: NodeReplacement, refusal: Callable[[], TqError | None]) -> None:
        self.join_requests = JoinRequests(context)
        self.rejections: Callable[[], Mapping[str, RejectedPeer]] = dict
        self.last_rejection: Callable[[str], str | None] = lambda _name: None
        self._node = context.node
        self._node_id = context.id
        self._address_book = context.router.address_book
        self._reachable = context.router.reachable
        self._has_peer_listener = len(context.config.cluster.peers) > 1
        self._wake = context.wake
        self._log = context.log
        self._node_replacement = replacing
        self._format_error = refusal

    def plan(self, add: object, remove: object) -> dict[str, Any]:
        """Check a change and describe its outcome without making it. With empty lists, describe the pending changes.

        The result has the current ``members`` and ``voters``, the voters after each of the remaining ``steps``, the
        members whose data directory would be ``replaced``, and the nodes of ``remove`` that are already ``removed``.

        Raises:
            NotLeader: this node is not the leader.
            InvalidRequest: the change is not possible now.
        """
        voting = self._node.membership
        self._node_replacement.check_is_leader()
        new, gone = parse_node_ids("add", add), parse_node_ids("remove", remove)
        others = list(self._address_book.nodes)
        for name in new:
            if name not in voting.members:
                others.append(self._check_can_join(name, others).entry)
        replaced = [name for name in new if self._find_empty_directory(name) is not None]
        for name in replaced:
            self._node_replacement.replace(name, None, _ignore_result)
        removed = [name for name in gone if name in voting.former_members]
        gone = [name for name in gone if name not in removed]
        for name in gone:
            self._check_quorum_without(name)
        steps = voting.plan(new, gone, self._node.is_unavailable)
        return {
            "members": voting.members,
            "voters": list(voting.voters),
            "steps": [list(voters) for voters in steps],
            "replaced": replaced,
            "removed": removed,
        }

    def add(self, name: object, done: AdmissionCallback) -> None:
        """Have a node follow that waits to be added: it votes when it has kept up. One that is to go stays. A member
        that came with an empty data directory gives up the old one.

        Raises NotLeader, Backpressure, InvalidRequest: nothing was done, and ``done`` is not called.
        """
        name = parse_node_id(name)
        self._node_replacement.check_is_leader()
        if (incarnation := self._find_empty_directory(name)) is not None:
            self._node_replacement.replace(name, incarnation, done)
            return
        self._check_no_change_pending()
        self._node_replacement.check_capacity()
        seat = self._node.membership.records.get(name)
        if seat is None:
            newcomer = self._check_can_join(name, self._address_book.nodes)
            if not self._node_replacement.is_pending(name, newcomer.incarnation):
                where = newcomer.entry.peer, newcomer.entry.client
                others = {entry.id: (entry.peer, entry.client) for entry in self._address_book.nodes}
                _, index = self._node.add_member(name, newcomer.incarnation, where, others)
                self._log.warning("adding node", peer=name, index=index, address=where[0])
        elif seat.state is MemberState.LEAVING:
            _, index = self._node.cancel_removal(name)
            self._log.warning("node removal cancelled", peer=name, index=index)
        self._node_replacement.wait_for_admission(
            name, newcomer.incarnation if seat is None else seat.incarnation, done
        )

    def remove(self, name: object) -> dict[str, Any]:
        """Have ``name`` go, when its successor votes if there is one. Said again, nothing changes. Raises as ``add``,
        too."""
        node, name = self._node, parse_node_id(name)
        self._node_replacement.check_is_leader()
        self._check_no_change_pending()
        seat = node.membership.records.get(name)
        if seat is not None and seat.state is not MemberState.LEAVING:
            self._check_format()
            self._check_quorum_without(name)
            node.membership.plan([], [name], node.is_unavailable)  # raises what is in the way
            _, index = node.remove_member(name)
            self._log.warning("removing node", peer=name, index=index)
            self._wake()
        return {"members": node.membership.members}

    def tick(self) -> None:
        """Now and then."""
        self.join_requests.run_once()
        for newcomer in self.join_requests.requests:
            if newcomer.is_automatic and not self._node_replacement.is_pending(newcomer.entry.id, newcomer.incarnation):
                with suppress(TqError):  # it cannot be yet
                    self.add(newcomer.entry.id, _ignore_result)

    def _find_empty_directory(self, name: str) -> bytes | None:
        """Return the incarnation of the empty data directory with which a member is currently trying to connect.

        Raises:
            InvalidRequest: the member is also running with its own directory.
        """
        seat, refusal = self._node.membership.records.get(name), self.rejections().get(name)
        if seat is None or refusal is None or not refusal.is_empty or refusal.ident.incarnation == seat.incarnation:
            return None
        if refusal.is_duplicate and name in self._reachable:
            raise InvalidRequest(f"cannot add {name}: {refusal.text}")
        return refusal.ident.incarnation

    def _check_no_change_pending(self) -> None:
        """Raises Backpressure: what was asked for before may concern the same node, and the log does not say it yet."""
        if self._node.has_pending_membership:
            raise Backpressure(
                "the previous membership change is still in progress. Nothing was changed. Try again in a moment",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )

    def _check_quorum_without(self, gone: str) -> None:
        left = [voter for voter in self._node.membership.voters if voter != gone]
        self._node_replacement.check_quorum(left, f"cannot remove {gone}")

    def _check_format(self) -> None:
        refusal = None if self._address_book.has_logged_addresses else self._format_error()
        if refusal is not None:
            raise refusal

    def _check_can_join(self, name: str, others: Sequence[PeerEntry]) -> JoinRequest:
        """Return the waiting node, or raise InvalidRequest with the reason why it cannot join ``others`` now."""
        if not self._has_peer_listener:
            raise InvalidRequest(
                f"cannot add {name}: {self._node_id} runs as a single node and does not accept connections from other "
                f"nodes. In the configuration of {self._node_id}, list it and the new nodes in cluster.peers, and set "
                f"cluster.secret_file. Restart {self._node_id}, then run this command again"
            )
        newcomer = self.join_requests.find(name)
        if (refusal := self.rejections().get(name)) is not None and newcomer is None:
            raise InvalidRequest(f"cannot add {name}: {refusal.text}")
        if (reason := self.last_rejection(name)) is not None and newcomer is None:
            raise InvalidRequest(
                f"cannot add {name}: it is not connected, and its last connection attempt was rejected: {reason}"
            )
        if newcomer is None and name in self._node.membership.former_members:
            raise InvalidRequest(f"cannot add {name} yet: {describe_removed_node(name)}")
        if newcomer is None:
            waiting = [found.entry.id for found in self.join_requests.requests]
            hint = f" (waiting to be added: {join_names(waiting)})" if waiting else ""
            raise InvalidRequest(
                f"cannot add {name}: no node with that ID has asked to join{hint}. Start its broker. If it is already "
                "running, its log shows why it cannot connect. Its cluster.peers must list a node of this cluster, "
                "and it needs the same cluster secret"
            )
        entry = newcomer.entry
        for node in others:
            if shared := {entry.peer, entry.client} & {node.peer, node.client}:
                raise InvalidRequest(
                    f"cannot add {name}: its address {min(shared)} already belongs to {node.id}. Correct "
                    f"cluster.peers on {name}. If that machine replaces {node.id}, start it with the ID {node.id}"
                )
        if obstacle := self.join_requests.find_unreachable_from(name):
            member, why = obstacle
            raise InvalidRequest(f"cannot add {name}: {member} cannot reach it at {entry.peer}: {why}")
        self._check_format()
        return newcomer


def _ignore_result(_answer: object) -> None:
    """Nobody has asked."""
