"""An actor that adds and removes nodes while the cluster is working."""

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
    """An actor that moves the cluster towards a target membership, which changes at random.

    It starts and stops hosts, sends requests to any node, repeats them, and sometimes requests the opposite change. The
    cluster must reach the final target during the drain.

    Attributes:
        target_members: The IDs of the nodes that should be members.
        changes: How often the target has changed.
    """

    def __init__(self, workload: Workload, name: str, cluster: SimCluster) -> None:
        super().__init__(workload, name)
        self.target_members = list(cluster.hosts)
        self.changes = 0
        self._cluster = cluster
        self._stopped_hosts: dict[str, Host] = {}
        for host in cluster.hosts.values():
            # Promote new members to voters sooner than a real cluster does.
            host.ready_ms = READY_MS

    @property
    def has_converged(self) -> bool:
        """Whether exactly the target nodes are running and are members, with no change in progress."""
        leader = self._cluster.leader()
        hosts = self._cluster.hosts
        if (
            leader is None
            or set(hosts) != set(self.target_members)
            or any(host.broker is None for host in hosts.values())
        ):
            return False
        node = self._cluster.broker(leader).node
        # Planning no further change returns the steps that remain of earlier changes.
        remaining_steps = node.membership.plan(add=[], remove=[], is_unavailable=node.is_unavailable)
        is_settled = not (self.in_flight or self._leaving() or remaining_steps)
        return is_settled and self._members() == sorted(self.target_members)

    def act(self) -> None:
        """Occasionally choose a new target membership, and request one addition or removal towards the target.

        New targets and deliberately reversed requests stop when the simulation is ending (``is_draining``), so that the
        membership can converge.
        """
        # `chance` takes a probability in percent.
        if not self.workload.is_draining and self.chance(4):
            self._choose_new_target()
        self._start_and_stop()
        if self.in_flight or not self.chance(20):
            return
        hosts, members = self._cluster.hosts, self._members()
        changes = [("add", name) for name in self.target_members if name not in members or hosts[name].broker is None]
        # Adding a node that is marked for removal asks the cluster to keep it.
        changes += [("add", name) for name in self._leaving() if name in self.target_members]
        changes += [("remove", name) for name in members if name not in self.target_members]
        if changes:
            kind, name = changes[self.random.below(len(changes))]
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
        records = {} if leader is None else self._cluster.broker(leader).node.membership.records
        return [name for name, record in records.items() if record.state is MemberState.LEAVING]

    def _members(self) -> list[str]:
        """Return the committed members according to the leader, or an empty list if there is no leader."""
        leader = self._cluster.leader()
        if leader is None:
            return []
        node = self._cluster.broker(leader).node
        # This is the member list in effect at the commit index, or None if the log has no such list yet.
        listed = node.journal.membership.at(node.commit_queue.commit_index)
        # `records` also has the members that do not vote.
        return node.membership.members if listed is None else sorted({*listed.voters, *listed.records})

    def _start_and_stop(self) -> None:
        """Start the hosts that are current or intended members, stop all others, and repair any that cannot join."""
        hosts, members = self._cluster.hosts, self._members()
        if not members:
            return
        for name in sorted({*self.target_members, *members} - set(hosts)):
            if name in self._stopped_hosts:
                hosts[name] = self._stopped_hosts.pop(name)
            else:
                configured_peers = [*hosts, name]
                new_host = self._cluster.add_host(name, *configured_peers)
                new_host.ready_ms = READY_MS  # Promote new members sooner than a real cluster does.
            # The simulation is ending, so no faults may remain.
            if self.workload.is_draining:
                self._cluster.heal()  # Clears the faults left from before the host was stopped, and starts it.
            else:
                self._cluster.start(name)
        for name in sorted(set(hosts) - {*self.target_members, *members}):
            if hosts[name].is_up:
                self._cluster.kill(name)
            self._stopped_hosts[name] = hosts.pop(name)
        for name, host in hosts.items():
            self._repair_host(name, host, members)

    def _repair_host(self, name: str, host: Host, members: list[str]) -> None:
        """Restart a host that cannot join the cluster, after fixing the cause as an operator would.

        If its configuration lists none of the current ``members``, they are added to it. If its peers reject it as a
        removed node, its data is reset so that it can join again.
        """
        listed = {entry.id for entry in host.config.cluster.peers}
        # All the peers in its configuration have left the cluster.
        if host.is_up and host.broker is None and not listed.intersection(members) - {name}:
            self._cluster.kill(name)
            host.configure(*(self._cluster.hosts[member].config.peer_entry for member in members))
            self._cluster.start(name)
        if host.peers is not None and host.identity is not None and describe_removed_node(name) in host.peers.refusals:
            cluster_id = host.identity.cluster_id
            self._cluster.kill(name)
            try:
                # A real broker does this at startup.
                rebuild.begin(host.disk, self.random.fork(), name, cluster_id)
            except PowerLoss:
                host.lose_power()
            self._cluster.start(name)
