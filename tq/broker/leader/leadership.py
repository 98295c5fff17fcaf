"""This node as the leader, from the first entry of its term to the last one.

A new leader proposes an entry of its own term, which also forms the cluster if it is the first. When that entry is
applied here, it knows all that was decided before: then it serves. It takes the leases and sessions from the store and
gives each one full term. From then on its memory follows the log, and services propose what is due. All of that ends
with its leadership.
"""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from tq import limits
from tq.broker.cluster.remote_nodes import RemoteNodes
from tq.broker.core.context import NodeContext
from tq.broker.core.periodic import Propose, Service
from tq.broker.leader import purged_log_cleanup
from tq.broker.leader.claims import ClaimManager
from tq.broker.leader.disk_watch import DiskUsage, DiskWatch
from tq.broker.leader.fast_path import FastPath
from tq.broker.leader.lease_holders import LeaseHolders
from tq.broker.leader.leases import LeaseTable, session_lost_error
from tq.broker.leader.membership import MembershipManager
from tq.broker.leader.name_admission import NameAdmission
from tq.broker.leader.node_replacement import NodeReplacement
from tq.broker.leader.proposer import Proposer
from tq.broker.leader.replication_progress import ReplicationProgress
from tq.broker.leader.services import incremental
from tq.broker.leader.services.advance_timers import TimerService
from tq.broker.leader.services.expire_leases import LeaseExpiryService, SessionRevoker
from tq.broker.leader.services.incremental import IncrementalService
from tq.broker.leader.services.interning_gc import NameCollector
from tq.broker.leader.services.tick_crons import CronService
from tq.broker.leader.transfer import LeadershipTransfer
from tq.broker.replica.leader_check import LeaderCheck
from tq.broker.replica.replica import Replica
from tq.errors import NotLeader
from tq.model.enums import EventKind
from tq.statemachine import commands
from tq.statemachine.commands import FORMAT
from tq.statemachine.results import ApplyResult
from tq.statemachine.views import queries


class Leadership:
    def __init__(self, context: NodeContext, replica: Replica, others: RemoteNodes) -> None:
        config, node, clock = context.config, context.node, context.clock
        routing, log, log_time, formats = context.router, context.log, replica.log_time, others.format_gate
        self._context = context
        self._replica = replica

        # What goes into the log.
        self.fast_path = FastPath(node, context.wake)
        self.proposer = Proposer(node, log_time, formats, self.fast_path.request_turn)
        propose = self.proposer.propose
        self.disk_watch = DiskWatch(
            context.disk, clock, config.limits.disk_free_min_bytes, DiskUsage(context, self.proposer)
        )
        self.name_admission = NameAdmission(
            lambda: replica.machine, clock, self.disk_watch.guard(propose, context.peer_voter_ids, routing.reachable)
        )

        self.propose: Propose = self.name_admission  # what users want

        # What it knows of workers, in memory.
        self.leader_check = LeaderCheck(context, replica.applier)
        self.leases = leases = LeaseTable(clock, config.leases.lease_ms, config.leases.session_ms)
        self.lease_holders = LeaseHolders(leases, propose, routing)
        self.claims = ClaimManager(context, replica.applier, propose, self.leader_check.confirm, self.lease_holders)

        # What it does by itself.
        self.timers = TimerService(
            lambda kind: queries.next_due_ms(replica.txn, kind, replica.machine.settings),
            log_time.now_ms,
            context.random,
            propose,
            lambda: replica.applied_index,
        )
        self._crons = CronService(context, replica, propose)
        self.session_revoker = SessionRevoker(replica, leases, propose)
        self._format_upgrade = IncrementalService(
            lambda: incremental.next_format_upgrade(replica.machine, replica.txn, formats.format_error),
            1,
            propose,
            is_single_step=True,
        )
        self.services: Sequence[Service] = (
            LeaseExpiryService(leases, propose),
            self.timers,
            self._crons,
            IncrementalService(lambda: incremental.next_job_step(replica.txn), limits.JOB_SLICE_TASKS, propose),
            IncrementalService(lambda: incremental.next_dependents_step(replica.txn), limits.DEPENDENTS_SLICE, propose),
            IncrementalService(
                lambda: incremental.next_key_value_expiry(replica.txn, log_time.now_ms()),
                limits.ADVANCE_SLICE_TASKS,
                propose,
            ),
            NameCollector(lambda: replica.machine, clock, propose, log, self.name_admission),
            self.session_revoker,
            self._format_upgrade,
        )
        self.transfer = LeadershipTransfer(context, others.clock_skew)
        self.replication_progress = ReplicationProgress(node, clock)
        self.node_replacement = NodeReplacement(
            node, context.id, context.cluster_id, routing.reachable, context.wake, log
        )
        self.membership = MembershipManager(
            context, self.node_replacement, lambda: formats.format_error(FORMAT, node.is_unavailable)
        )  # who is dead does not hinder its own replacement

    def on_elected(self) -> None:
        """Its settings count for all, or each node would apply the log by its own."""
        context, propose = self._context, self.proposer.propose
        context.log.info("became leader", term=context.node.term)
        propose(
            commands.ClusterForm(context.cluster_id, context.config.cluster.name), 1, 64, self._on_first_entry_applied
        )
        propose(commands.SettingsSet(*attrs.astuple(self._replica.own_settings)), 1, 64, _ignore_result)
        self._format_upgrade.run_once()

    def on_stepped_down(self) -> None:
        """Answer all who wait for what only the leader does."""
        routing, node = self._context.router, self._context.node
        routing.is_serving = False
        leader = routing.remote_leader_address
        self.proposer.on_leadership_lost(leader)
        self.claims.clear(NotLeader("this node is no longer the leader", retry_after=0.1, leader=leader))
        self.leases.clear()
        self.replication_progress.clear()
        self.node_replacement.on_leadership_lost()
        self._context.log.info("became follower", term=node.term, leader=node.leader_id)
        self.name_admission.on_sweep_finished(is_last=True)

    @property
    def is_serving(self) -> bool:
        return self._context.router.is_serving

    def run_once(self) -> None:
        self.transfer.run_once()
        self.replication_progress.run_once()
        for service in self.services:
            service.run_once()

    def wait_ms(self) -> float:
        """Until the services have something to do by the log's time."""
        return min(self.timers.wait_ms(), self._crons.wait_ms())

    def is_disk_full(self) -> bool:
        """The disks have no room for what is new."""
        context, watch = self._context, self.disk_watch
        return watch.is_low or watch.are_followers_low(context.peer_voter_ids, context.router.reachable)

    def update_leases(self, applied: ApplyResult) -> None:
        """Before an entry is answered. A session that ended may have been opened again by the same entry, or
        the other way round: the store knows."""
        leases = self.leases
        for session in applied.sessions_ended:
            leases.close_session(session)
            self.claims.on_session_ended(session, session_lost_error())
            self.lease_holders.on_session_ended(session)
        for session in applied.sessions_opened:
            record = queries.session_record(self._replica.applier.txn, session)
            if record is not None:
                leases.open_session(session, *record)
        for run in applied.grant_runs:
            leases.add_leases(*run)
        leases.remove_leases(applied.released)

    def notify_workers(self, applied: ApplyResult) -> None:
        """After it is answered: tell workers what to stop, and feed them what is ready."""
        if applied.cancels:
            self.lease_holders.push_cancels(applied.cancels)
        if applied.ready:
            self.claims.on_tasks_ready(applied.ready)
        self.claims.wake_for_remaining()
        purged = [id for run in applied.events.runs if run.kind == EventKind.PURGED for id in run.ids]
        purged_log_cleanup.remove_purged_lines(self._replica.applier.txn, purged, self.proposer.propose)

    def _on_first_entry_applied(self, answer: object, index: int) -> None:
        if isinstance(answer, Exception):
            self._context.log.warning("leader failed to commit its first entry", error=str(answer))
            return
        leases, txn = self.leases, self._replica.applier.txn
        leases.clear()
        for session, record in queries.iter_sessions(txn):
            leases.open_session(session, *record)
        for session, id, fence, grace_ms in queries.iter_leases(txn):
            leases.add_leases(session, fence, [id])
            if grace_ms is not None:
                leases.mark_cancelled(fence, grace_ms)
        self._context.router.is_serving = True
        self._context.log.info("leader is ready", index=index, sessions=len(leases.sessions), leases=len(leases))


def _ignore_result(_answer: object, _index: int) -> None:
    """What was lost is proposed by the next leader."""
