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
from tq.broker.cluster.remote_nodes import OtherNodes
from tq.broker.core.context import NodeContext
from tq.broker.core.periodic import Propose, Service
from tq.broker.leader import purged_log_cleanup
from tq.broker.leader.claims import Claims
from tq.broker.leader.disk_watch import DiskUse, DiskWatch
from tq.broker.leader.fast_path import SingleCaller
from tq.broker.leader.lease_holders import Holders
from tq.broker.leader.leases import Leases, session_lost
from tq.broker.leader.membership import Adding
from tq.broker.leader.name_admission import NewNames
from tq.broker.leader.node_replacement import Replacing
from tq.broker.leader.proposer import Proposer
from tq.broker.leader.replication_progress import Copies
from tq.broker.leader.services import incremental
from tq.broker.leader.services.advance_timers import AdvanceTimers
from tq.broker.leader.services.expire_leases import EndSessions, ExpireLeases
from tq.broker.leader.services.incremental import Slices
from tq.broker.leader.services.interning_gc import ForgetNames
from tq.broker.leader.services.tick_crons import TickCrons
from tq.broker.leader.transfer import HandOver
from tq.broker.replica.leader_check import Confirming
from tq.broker.replica.replica import Replica
from tq.errors import NotLeader
from tq.model.enums import EventKind
from tq.statemachine import commands
from tq.statemachine.commands import FORMAT
from tq.statemachine.results import Applied
from tq.statemachine.views import queries


class Leadership:
    def __init__(self, context: NodeContext, replica: Replica, others: OtherNodes) -> None:
        config, node, clock = context.config, context.node, context.clock
        routing, log, log_time, formats = context.routing, context.log, replica.log_time, others.formats
        self._context = context
        self._replica = replica

        # What goes into the log.
        self.single_caller = SingleCaller(node, context.wake)
        self.proposer = Proposer(node, log_time, formats, self.single_caller.wants_turn)
        propose = self.proposer.propose
        self.disk_watch = DiskWatch(
            context.disk, clock, config.limits.disk_free_min_bytes, DiskUse(context, self.proposer)
        )
        self.new_names = NewNames(
            lambda: replica.machine, clock, self.disk_watch.guard(propose, context.voters, routing.reachable)
        )

        self.propose: Propose = self.new_names  # what users want

        # What it knows of workers, in memory.
        self.confirming = Confirming(context, replica.applier)
        self.leases = leases = Leases(clock, config.leases.lease_ms, config.leases.session_ms)
        self.holders = Holders(leases, propose, routing)
        self.claims = Claims(context, replica.applier, propose, self.confirming.ask, self.holders)

        # What it does by itself.
        self.timers = AdvanceTimers(
            lambda kind: queries.next_due_ms(replica.txn, kind, replica.machine.settings),
            log_time.now_ms,
            context.random,
            propose,
            lambda: replica.applied_index,
        )
        self._crons = TickCrons(context, replica, propose)
        self.end_sessions = EndSessions(replica, leases, propose)
        self._newest_format = Slices(
            lambda: incremental.newest_format(replica.machine, replica.txn, formats.refusal), 1, propose, is_one=True
        )
        self.services: Sequence[Service] = (
            ExpireLeases(leases, propose),
            self.timers,
            self._crons,
            Slices(lambda: incremental.bulk_job(replica.txn), limits.JOB_SLICE_TASKS, propose),
            Slices(lambda: incremental.dependents(replica.txn), limits.DEPENDENTS_SLICE, propose),
            Slices(
                lambda: incremental.expired_key_values(replica.txn, log_time.now_ms()),
                limits.ADVANCE_SLICE_TASKS,
                propose,
            ),
            ForgetNames(lambda: replica.machine, clock, propose, log, self.new_names),
            self.end_sessions,
            self._newest_format,
        )
        self.hand_over = HandOver(context, others.clock_watch)
        self.copies = Copies(node, clock)
        self.replacing = Replacing(node, context.id, context.cluster_id, routing.reachable, context.wake, log)
        self.adding = Adding(
            context, self.replacing, lambda: formats.refusal(FORMAT, node.is_away)
        )  # who is dead does not hinder its own replacement

    def begin(self) -> None:
        """Its settings count for all, or each node would apply the log by its own."""
        context, propose = self._context, self.proposer.propose
        context.log.info("became leader", term=context.node.term)
        propose(commands.ClusterForm(context.cluster_id, context.config.cluster.name), 1, 64, self._formed)
        propose(commands.SettingsSet(*attrs.astuple(self._replica.own_settings)), 1, 64, _ignore)
        self._newest_format.run_once()

    def end(self) -> None:
        """Answer all who wait for what only the leader does."""
        routing, node = self._context.routing, self._context.node
        routing.is_serving = False
        leader = routing.leader_elsewhere
        self.proposer.leadership_lost(leader)
        self.claims.clear(NotLeader("this node is no longer the leader", retry_after=0.1, leader=leader))
        self.leases.clear()
        self.copies.end()
        self.replacing.end()
        self._context.log.info("became follower", term=node.term, leader=node.leader_id)
        self.new_names.search_ended(is_last=True)

    @property
    def is_serving(self) -> bool:
        return self._context.routing.is_serving

    def run_once(self) -> None:
        self.hand_over.run_once()
        self.copies.run_once()
        for service in self.services:
            service.run_once()

    def wait_ms(self) -> float:
        """Until the services have something to do by the log's time."""
        return min(self.timers.wait_ms(), self._crons.wait_ms())

    def is_full(self) -> bool:
        """The disks have no room for what is new."""
        context, watch = self._context, self.disk_watch
        return watch.is_low or watch.are_followers_low(context.voters, context.routing.reachable)

    def remember(self, applied: Applied) -> None:
        """Before an entry is answered. A session that ended may have been opened again by the same entry, or
        the other way round: the store knows."""
        leases = self.leases
        for session in applied.sessions_ended:
            leases.close(session)
            self.claims.session_ended(session, session_lost())
            self.holders.session_ended(session)
        for session in applied.sessions_opened:
            record = queries.session_record(self._replica.applier.txn, session)
            if record is not None:
                leases.open(session, *record)
        for run in applied.granted_runs:
            leases.granted(*run)
        leases.released(applied.released)

    def pass_on(self, applied: Applied) -> None:
        """After it is answered: tell workers what to stop, and feed them what is ready."""
        if applied.cancels:
            self.holders.push_cancels(applied.cancels)
        if applied.ready:
            self.claims.became_ready(applied.ready)
        self.claims.feed_rest()
        purged = [id for run in applied.events.runs if run.kind == EventKind.PURGED for id in run.ids]
        purged_log_cleanup.remove(self._replica.applier.txn, purged, self.proposer.propose)

    def _formed(self, answer: object, index: int) -> None:
        if isinstance(answer, Exception):
            self._context.log.warning("leader failed to commit its first entry", error=str(answer))
            return
        leases, txn = self.leases, self._replica.applier.txn
        leases.clear()
        for session, record in queries.sessions(txn):
            leases.open(session, *record)
        for session, id, fence, grace_ms in queries.held(txn):
            leases.granted(session, fence, [id])
            if grace_ms is not None:
                leases.cancelling(fence, grace_ms)
        self._context.routing.is_serving = True
        self._context.log.info("leader is ready", index=index, sessions=len(leases.sessions), leases=len(leases))


def _ignore(_answer: object, _index: int) -> None:
    """What was lost is proposed by the next leader."""
