"""The leader's part of adding and removing nodes.

docs/deployment.md describes the operator's part. raft/voting.py and raft/growing.py describe the log entries and why
they are safe. Every request is idempotent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from tq import limits
from tq.broker.cluster.join import Newcomer
from tq.broker.core.context import NodeContext
from tq.broker.leader.join_requests import WaitingRoom
from tq.broker.leader.node_replacement import Done, Replacing, name_of, names_of
from tq.config import PeerEntry
from tq.errors import Backpressure, InvalidRequest, TqError
from tq.model.enums import listed
from tq.raft.log.damage_messages import removed_text
from tq.raft.log.voter_lists import Standing
from tq.raft.transport.rejected_peers import Refusal


class Adding:
    """
    Args:
        refusal: why the log may not say yet what older versions of tq cannot read, or None.

    Attributes:
        waiting_room: new nodes, which can be added.
        refusals: returns the nodes that this node currently rejects.
        last_refusal: returns why a node's latest connection was rejected, even if it has stopped connecting.
    """

    def __init__(self, context: NodeContext, replacing: Replacing, refusal: Callable[[], TqError | None]) -> None:
        self.waiting_room = WaitingRoom(context)
        self.refusals: Callable[[], Mapping[str, Refusal]] = dict
        self.last_refusal: Callable[[str], str | None] = lambda _name: None
        self._node = context.node
        self._node_id = context.id
        self._roster = context.routing.roster
        self._reachable = context.routing.reachable
        self._has_door = len(context.config.cluster.peers) > 1
        self._wake = context.wake
        self._log = context.log
        self._replacing = replacing
        self._refusal = refusal

    def plan(self, add: object, remove: object) -> dict[str, Any]:
        """Check a change and describe its outcome without making it. With empty lists, describe the pending changes.

        The result has the current ``members`` and ``voters``, the voters after each of the remaining ``steps``, the
        members whose data directory would be ``replaced``, and the nodes of ``remove`` that are already ``removed``.

        Raises:
            NotLeader: this node is not the leader.
            InvalidRequest: the change is not possible now.
        """
        voting = self._node.voting
        self._replacing.check_leads()
        new, gone = names_of("add", add), names_of("remove", remove)
        others = list(self._roster.nodes)
        for name in new:
            if name not in voting.members:
                others.append(self._check_new(name, others).entry)
        replaced = [name for name in new if self._empty_directory(name) is not None]
        for name in replaced:
            self._replacing.ask(name, None, _nothing)
        removed = [name for name in gone if name in voting.former_members]
        gone = [name for name in gone if name not in removed]
        for name in gone:
            self._check_majority(name)
        steps = voting.plan(new, gone, self._node.is_away)
        return {
            "members": voting.members,
            "voters": list(voting.voters),
            "steps": [list(voters) for voters in steps],
            "replaced": replaced,
            "removed": removed,
        }

    def add(self, name: object, done: Done) -> None:
        """Have a node follow that waits to be added: it votes when it has kept up. One that is to go stays. A member
        that came with an empty data directory gives up the old one.

        Raises NotLeader, Backpressure, InvalidRequest: nothing was done, and ``done`` is not called.
        """
        name = name_of(name)
        self._replacing.check_leads()
        if (incarnation := self._empty_directory(name)) is not None:
            self._replacing.ask(name, incarnation, done)
            return
        self._check_written()
        self._replacing.check_room()
        seat = self._node.voting.admitted.get(name)
        if seat is None:
            newcomer = self._check_new(name, self._roster.nodes)
            if not self._replacing.is_asked_for(name, newcomer.incarnation):
                where = newcomer.entry.peer, newcomer.entry.client
                others = {entry.id: (entry.peer, entry.client) for entry in self._roster.nodes}
                _, index = self._node.add_member(name, newcomer.incarnation, where, others)
                self._log.warning("adding node", peer=name, index=index, address=where[0])
        elif seat.standing is Standing.LEAVES:
            _, index = self._node.keep_member(name)
            self._log.warning("node removal cancelled", peer=name, index=index)
        self._replacing.wait(name, newcomer.incarnation if seat is None else seat.incarnation, done)

    def remove(self, name: object) -> dict[str, Any]:
        """Have ``name`` go, when its successor votes if there is one. Said again, nothing changes. Raises as ``add``,
        too."""
        node, name = self._node, name_of(name)
        self._replacing.check_leads()
        self._check_written()
        seat = node.voting.admitted.get(name)
        if seat is not None and seat.standing is not Standing.LEAVES:
            self._check_format()
            self._check_majority(name)
            node.voting.plan([], [name], node.is_away)  # raises what is in the way
            _, index = node.remove_member(name)
            self._log.warning("removing node", peer=name, index=index)
            self._wake()
        return {"members": node.voting.members}

    def look(self) -> None:
        """Now and then."""
        self.waiting_room.run_once()
        for newcomer in self.waiting_room.newcomers:
            if newcomer.is_eager and not self._replacing.is_asked_for(newcomer.entry.id, newcomer.incarnation):
                with suppress(TqError):  # it cannot be yet
                    self.add(newcomer.entry.id, _nothing)

    def _empty_directory(self, name: str) -> bytes | None:
        """Return the incarnation of the empty data directory with which a member is currently trying to connect.

        Raises:
            InvalidRequest: the member is also running with its own directory.
        """
        seat, refusal = self._node.voting.admitted.get(name), self.refusals().get(name)
        if seat is None or refusal is None or not refusal.is_empty or refusal.ident.incarnation == seat.incarnation:
            return None
        if refusal.is_duplicate and name in self._reachable:
            raise InvalidRequest(f"cannot add {name}: {refusal.text}")
        return refusal.ident.incarnation

    def _check_written(self) -> None:
        """Raises Backpressure: what was asked for before may concern the same node, and the log does not say it yet."""
        if self._node.changes_members:
            raise Backpressure(
                "the previous membership change is still in progress. Nothing was changed. Try again in a moment",
                retry_after=limits.OVERLOAD_RETRY_AFTER_MS / 1000,
            )

    def _check_majority(self, gone: str) -> None:
        left = [voter for voter in self._node.voting.voters if voter != gone]
        self._replacing.check_majority(left, f"cannot remove {gone}")

    def _check_format(self) -> None:
        refusal = None if self._roster.is_logged else self._refusal()
        if refusal is not None:
            raise refusal

    def _check_new(self, name: str, others: Sequence[PeerEntry]) -> Newcomer:
        """Return the waiting node, or raise InvalidRequest with the reason why it cannot join ``others`` now."""
        if not self._has_door:
            raise InvalidRequest(
                f"cannot add {name}: {self._node_id} runs as a single node and does not accept connections from other "
                f"nodes. In the configuration of {self._node_id}, list it and the new nodes in cluster.peers, and set "
                f"cluster.secret_file. Restart {self._node_id}, then run this command again"
            )
        newcomer = self.waiting_room.find(name)
        if (refusal := self.refusals().get(name)) is not None and newcomer is None:
            raise InvalidRequest(f"cannot add {name}: {refusal.text}")
        if (reason := self.last_refusal(name)) is not None and newcomer is None:
            raise InvalidRequest(
                f"cannot add {name}: it is not connected, and its last connection attempt was rejected: {reason}"
            )
        if newcomer is None and name in self._node.voting.former_members:
            raise InvalidRequest(f"cannot add {name} yet: {removed_text(name)}")
        if newcomer is None:
            waiting = [found.entry.id for found in self.waiting_room.newcomers]
            hint = f" (waiting to be added: {listed(waiting)})" if waiting else ""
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
        if obstacle := self.waiting_room.obstacle(name):
            member, why = obstacle
            raise InvalidRequest(f"cannot add {name}: {member} cannot reach it at {entry.peer}: {why}")
        self._check_format()
        return newcomer


def _nothing(_answer: object) -> None:
    """Nobody has asked."""
