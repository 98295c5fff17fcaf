"""Somebody who has nodes come and go while the cluster works."""

from __future__ import annotations

from typing import Final

from tq.broker.offline import rebuild
from tq.protocol import messages as m
from tq.raft.log.damage_messages import describe_removed_node
from tq.raft.log.voter_lists import MemberState
from tq.sim.cluster import SimCluster
from tq.sim.disk import PowerLoss
from tq.sim.host import Host
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import Workload

SIZES: Final = (3, 3, 4, 5)
READY_MS: Final = 500
OPPOSITE: Final = {"add": "remove", "remove": "add"}


class MembershipChanger(Actor):
    """Starts and stops machines, asks any node, asks twice and for the opposite, and changes his mind. In the end he
    gets what he wants.

    Attributes:
        wanted: ids of nodes.
        changes: how often that was something else.
    """

    def __init__(self, stage: Workload, by: str, cluster: SimCluster) -> None:
        super().__init__(stage, by)
        self.target_members = list(cluster.hosts)
        self.changes = 0
        self._cluster = cluster
        self._stopped: dict[str, Host] = {}
        for host in cluster.hosts.values():
            host.ready_ms = READY_MS

    @property
    def has_converged(self) -> bool:
        leader = self._cluster.leader()
        hosts = self._cluster.hosts
        if (
            leader is None
            or set(hosts) != set(self.target_members)
            or any(host.broker is None for host in hosts.values())
        ):
            return False
        node = self._cluster.broker(leader).node
        is_settled = not (self.in_flight or self._leaving() or node.membership.plan([], [], node.is_unavailable))
        return is_settled and self._members() == sorted(self.target_members)

    def act(self) -> None:
        if not self.workload.is_draining and self.chance(4):
            self._choose_new_target()
        self._start_and_stop()
        if self.in_flight or not self.chance(20):
            return
        hosts, members = self._cluster.hosts, self._members()
        due = [("add", name) for name in self.target_members if name not in members or hosts[name].broker is None]
        due += [("add", name) for name in self._leaving() if name in self.target_members]
        due += [("remove", name) for name in members if name not in self.target_members]
        if due:
            kind, name = due[self.random.below(len(due))]
            if not self.workload.is_draining and self.chance(10):
                kind = OPPOSITE[kind]
            self.request(lambda _reply: None, m.ChangeCluster, kind, {"node": name})

    def _choose_new_target(self) -> None:
        size = SIZES[self.random.below(len(SIZES))]
        names = [f"n{number}" for number in range(1, 8)]
        while len(names) > size:
            names.pop(self.random.below(len(names)))
        self.target_members = names
        self.changes += 1

    def _leaving(self) -> list[str]:
        leader = self._cluster.leader()
        seats = {} if leader is None else self._cluster.broker(leader).node.membership.records
        return [name for name, seat in seats.items() if seat.state is MemberState.LEAVING]

    def _members(self) -> list[str]:
        """That are committed, as far as whoever leads knows."""
        leader = self._cluster.leader()
        if leader is None:
            return []
        node = self._cluster.broker(leader).node
        listed = node.journal.membership.at(node.commit_queue.commit_index)
        return node.membership.members if listed is None else sorted({*listed.voters, *listed.records})

    def _start_and_stop(self) -> None:
        """A machine runs as long as it is wanted, or a member."""
        hosts, members = self._cluster.hosts, self._members()
        if not members:
            return
        for name in sorted({*self.target_members, *members} - set(hosts)):
            if name in self._stopped:
                hosts[name] = self._stopped.pop(name)
            else:
                self._cluster.add_host(name, *hosts, name).ready_ms = READY_MS
            if self.workload.is_draining:
                self._cluster.heal()  # what ailed its machine when it was stopped, too; that starts it
            else:
                self._cluster.start(name)
        for name in sorted(set(hosts) - {*self.target_members, *members}):
            if hosts[name].is_up:
                self._cluster.kill(name)
            self._stopped[name] = hosts.pop(name)
        for name, host in hosts.items():
            listed = {entry.id for entry in host.config.cluster.peers}
            if host.is_up and host.broker is None and not listed.intersection(members) - {name}:  # all of them left
                self._cluster.kill(name)
                host.configure(*(hosts[member].config.peer_entry for member in members))
                self._cluster.start(name)
            if (
                host.peers is not None
                and host.identity is not None
                and describe_removed_node(name) in host.peers.refusals
            ):
                cluster_id = host.identity.cluster_id
                self._cluster.kill(name)
                try:
                    rebuild.begin(host.disk, self.random.fork(), name, cluster_id)  # as a broker does when it starts
                except PowerLoss:
                    host.lose_power()
                self._cluster.start(name)
