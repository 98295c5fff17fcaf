"""The front desk: each request goes to whoever answers it, here or at the leader.

- A read is answered here and now, from the open transaction at the applied index (``reads.py``).
- A write is made a command and given to the proposer, and the log answers (``writes.py``, ``workers.py``).
- The rest belongs to the memory of this node, or of the leader (``workers.py``, ``admin.py``,
  ``broker/replica/subscriptions.py``).

Which of them only the leader answers is said here; ``broker/core/routing.py`` says what that means. Who may ask stands
in ``rights.py``, and is judged before a handler is called.
Requests are judged only as far as the machine cannot: sizes before they enter the log, who may answer, whether
there is room.

Every request is answered exactly once, by a reply or an error with its rid.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tq.broker.authn.authentication import Authentication
from tq.broker.authz import secret_scan
from tq.broker.authz.auditing import Auditing
from tq.broker.authz.authorization import Authorization
from tq.broker.authz.policy import RIGHTS
from tq.broker.cluster.held_requests import HeldRequests
from tq.broker.cluster.remote_nodes import OtherNodes
from tq.broker.core.context import NodeContext
from tq.broker.core.principal import ANYBODY
from tq.broker.core.requester import Asker
from tq.broker.core.routing import Route, route
from tq.broker.handlers.admin import OperatorRequests
from tq.broker.handlers.api_keys import KeyRequests
from tq.broker.handlers.bulk_jobs import JobRequests
from tq.broker.handlers.failures import FailureRequests
from tq.broker.handlers.history import HistoryRequests
from tq.broker.handlers.key_values import KeyValueRequests
from tq.broker.handlers.promises import PromiseRequests
from tq.broker.handlers.reads import Reads
from tq.broker.handlers.schedules import CronRequests
from tq.broker.handlers.workers import WorkerRequests
from tq.broker.handlers.writes import Writes
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.pubsub import PubSub
from tq.broker.replica.replica import Replica
from tq.broker.replica.subscriptions import Subscriptions
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import Status
from tq.errors import BrokerUnavailable, PermissionDenied, TqError, Unsupported
from tq.protocol import messages as m

Table = dict[type[m.Message], Callable[[Asker, Any], None]]
"""Who answers it."""


class Dispatch:
    def __init__(
        self,
        context: NodeContext,
        replica: Replica,
        others: OtherNodes,
        leadership: Leadership,
        statistics: Statistics,
        status: Status,
        authentication: Authentication,
    ) -> None:
        config, routing, clock, deadlines = context.config, context.routing, context.clock, context.deadlines
        self.is_stopping = False
        self.held = HeldRequests(clock, routing.refusal)
        self._routing = routing
        self._relay = others.relay
        self._note_refusal = authentication.note_refusal
        leases, propose, confirm = leadership.leases, leadership.propose, leadership.confirming.ask
        auditing = Auditing(config.asks_for_keys, propose, lambda: replica.machine.format, others.formats.refusal)
        self._authorization = Authorization(leases, clock)
        reads = Reads(replica, routing, confirm, leases, statistics.summary)
        jobs = JobRequests(replica, auditing, clock)
        writes = Writes(replica, leadership, auditing, jobs, clock, statistics.counters.submits)
        promises = PromiseRequests(replica, leadership)
        workers = WorkerRequests(replica, leadership, config.leases, context.random, auditing, statistics.mark)
        operators = OperatorRequests(replica, leadership, statistics, status, authentication, auditing, routing)
        keys = KeyRequests(replica, auditing, confirm, self._authorization.ending, authentication.used)
        schedules = CronRequests(replica, propose, auditing)
        subscriptions = Subscriptions(context.node, replica.applier, replica.events, replica.waits, routing)
        failures = FailureRequests(replica, clock)
        self.history = HistoryRequests(replica, statistics, others)
        self.key_values = KeyValueRequests(replica, propose, deadlines)
        self.pubsub = PubSub(deadlines, replica.sliced_answers)
        self._submit_narrowly: Callable[[Asker, Any], None] = writes.submit_narrowly
        leaders: Table = {
            m.SubmitTask: writes.submit,
            m.RunAgain: writes.run_again,
            m.CancelTask: writes.cancel,
            m.Settle: promises.settle,
            m.RetryTasks: writes.retry,
            m.PurgeTasks: writes.purge,
            m.BeginJob: jobs.begin,
            m.StopJob: jobs.stop,
            m.DryRun: jobs.dry_run,
            m.SetQueue: writes.set_queue,
            m.RegisterWorker: workers.register,
            m.DeregisterWorker: workers.deregister,
            m.Heartbeat: workers.heartbeat,
            m.ClaimTask: workers.claim,
            m.TaskResult: workers.report,
            m.Progress: workers.progress,
            m.Checkpoint: workers.checkpoint,
            m.Remember: workers.remember,
            m.GetInputs: reads.inputs,
            m.Workers: operators.workers,
            m.DrainWorker: workers.drain,
            m.ChangeCluster: operators.change_cluster,
            m.Keys: keys.keys,
            m.SetCron: schedules.change,
            m.DeclareCrons: schedules.declare,
            m.Tell: self.pubsub.publish,
            m.Hear: self.pubsub.poll,
            m.ChangeNotes: self.key_values.change,
        }
        every_nodes: Table = {
            m.Hello: operators.hello,
            m.Ping: operators.ping,
            m.WhoAmI: operators.who_am_i,
            m.LogIn: operators.log_in,
            m.GetTask: reads.get,
            m.GetStates: reads.states,
            m.GetSteps: reads.steps,
            m.ListTasks: reads.list,
            m.WaitTask: reads.wait,
            m.Jobs: jobs.jobs,
            m.ExplainTask: reads.explain,
            m.GroupMembers: reads.group_members,
            m.Queues: reads.queues,
            m.Crons: reads.crons,
            m.Stats: operators.stats,
            m.History: self.history.history,
            m.Failures: failures.failures,
            m.ClusterStatus: operators.cluster_status,
            m.Audit: keys.audit,
            m.Subscribe: subscriptions.subscribe,
            m.Unsubscribe: subscriptions.unsubscribe,
            m.GiveUp: workers.give_up,
            m.Backup: replica.backups.ask,
            m.ReadNotes: self.key_values.read,
        }
        self._leaders = frozenset(leaders)
        self._handlers = leaders | every_nodes
        assert self._handlers.keys() == RIGHTS.keys(), "every request type needs a handler and an authorization rule"

    def request(self, asker: Asker, message: m.Message) -> None:
        """Answer ``message``, now or later. Raises nothing that the peer can cause."""
        handler = self._handlers.get(type(message))
        rid: int = message.rid  # type: ignore[attr-defined]  # every request has one
        try:
            if handler is None:
                raise Unsupported(f"this broker does not support {type(message).__name__} requests")
            if self.is_stopping:
                raise BrokerUnavailable(
                    "this broker is stopping. Nothing was changed. Try another node", retry_after=0.2
                )
            if self._routing.is_removed and not isinstance(message, m.Hello):
                raise self._routing.refusal()  # older workers follow a hint only after a successful HELLO
            secret_scan.check(message)
            if asker.principal is not ANYBODY:
                self._authorization.judge(asker, message)
                if isinstance(message, m.SubmitTask) and not asker.principal.queues.are_all:
                    handler = self._submit_narrowly
            leader = self._routing.leader
            way = route(leader, needs_leader=self._needs_leader(message), is_relayed=asker.is_relayed)
            if way is Route.ANSWER:
                handler(asker, message)
            elif way is Route.HOLD:
                self.held.hold(asker, message)
            elif way is Route.RELAY:
                self.ask_again()  # what came before goes first
                self._relay.forward(self._routing.leader_id, asker, message)
            else:
                raise self._routing.refusal()
        except TqError as error:
            if isinstance(error, PermissionDenied):
                self._note_refusal(asker, error)
            asker.send_error(rid, error)

    def ask_again(self) -> None:
        """Another leader, or another way to it: what was held for that is answered now, or refused."""
        if self.held:
            self.held.release(self.request)

    def _needs_leader(self, message: m.Message) -> bool:
        if type(message) in self._leaders:
            return True
        if isinstance(message, m.GiveUp):
            return message.claim is not None
        return getattr(message, "linearizable", False)
