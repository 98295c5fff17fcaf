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

from tq.broker.authn.authentication import Authenticator
from tq.broker.authz import secret_scan
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.authorization import Authorizer
from tq.broker.authz.policy import ACCESS_RULES
from tq.broker.cluster.held_requests import HeldRequests
from tq.broker.cluster.remote_nodes import RemoteNodes
from tq.broker.core.context import NodeContext
from tq.broker.core.principal import UNRESTRICTED
from tq.broker.core.requester import Requester
from tq.broker.core.routing import Route, choose_route
from tq.broker.handlers.admin import AdminHandlers
from tq.broker.handlers.api_keys import ApiKeyHandlers
from tq.broker.handlers.bulk_jobs import JobHandlers
from tq.broker.handlers.failures import FailureHandlers
from tq.broker.handlers.history import HistoryHandlers
from tq.broker.handlers.key_values import KeyValueHandlers
from tq.broker.handlers.promises import PromiseHandlers
from tq.broker.handlers.reads import ReadHandlers
from tq.broker.handlers.schedules import CronHandlers
from tq.broker.handlers.workers import WorkerHandlers
from tq.broker.handlers.writes import WriteHandlers
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.pubsub import PubSub
from tq.broker.replica.replica import Replica
from tq.broker.replica.subscriptions import SubscriptionHandlers
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import StatusReporter
from tq.errors import BrokerUnavailable, PermissionDenied, TqError, Unsupported
from tq.protocol import messages as m

HandlerTable = dict[type[m.Message], Callable[[Requester, Any], None]]
"""Who answers it."""


class Dispatcher:
    def __init__(
        self,
        context: NodeContext,
        replica: Replica,
        others: RemoteNodes,
        leadership: Leadership,
        statistics: Statistics,
        status: StatusReporter,
        authentication: Authenticator,
    ) -> None:
        config, routing, clock, deadlines = context.config, context.router, context.clock, context.deadlines
        self.is_stopping = False
        self.held = HeldRequests(clock, routing.not_leader_error)
        self._router = routing
        self._relay = others.relay
        self._log_rejection = authentication.log_rejection
        leases, propose, confirm = leadership.leases, leadership.propose, leadership.leader_check.confirm
        auditing = Auditor(
            config.requires_api_keys, propose, lambda: replica.machine.format, others.format_gate.format_error
        )
        self._authorizer = Authorizer(leases, clock)
        reads = ReadHandlers(replica, routing, confirm, leases, statistics.queue_summary)
        jobs = JobHandlers(replica, auditing, clock)
        writes = WriteHandlers(replica, leadership, auditing, jobs, clock, statistics.counters.submit_latency)
        promises = PromiseHandlers(replica, leadership)
        workers = WorkerHandlers(replica, leadership, config.leases, context.random, auditing, statistics.add_marker)
        operators = AdminHandlers(replica, leadership, statistics, status, authentication, auditing, routing)
        keys = ApiKeyHandlers(replica, auditing, confirm, self._authorizer.revoking_keys, authentication.last_used)
        schedules = CronHandlers(replica, propose, auditing)
        subscriptions = SubscriptionHandlers(context.node, replica.applier, replica.events, replica.waits, routing)
        failures = FailureHandlers(replica, clock)
        self.history = HistoryHandlers(replica, statistics, others)
        self.key_values = KeyValueHandlers(replica, propose, deadlines)
        self.pubsub = PubSub(deadlines, replica.chunked_replies)
        self._submit_restricted: Callable[[Requester, Any], None] = writes.submit_restricted
        leaders: HandlerTable = {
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
            m.Remember: workers.append_steps,
            m.GetInputs: reads.get_inputs,
            m.Workers: operators.list_workers,
            m.DrainWorker: workers.drain,
            m.ChangeCluster: operators.change_cluster,
            m.Keys: keys.manage_keys,
            m.SetCron: schedules.change,
            m.DeclareCrons: schedules.declare,
            m.Tell: self.pubsub.publish,
            m.Hear: self.pubsub.poll,
            m.ChangeNotes: self.key_values.change,
        }
        every_nodes: HandlerTable = {
            m.Hello: operators.hello,
            m.Ping: operators.ping,
            m.WhoAmI: operators.who_am_i,
            m.LogIn: operators.log_in,
            m.GetTask: reads.get_task,
            m.GetStates: reads.get_states,
            m.GetSteps: reads.get_steps,
            m.ListTasks: reads.list_tasks,
            m.WaitTask: reads.wait_task,
            m.Jobs: jobs.list_jobs,
            m.ExplainTask: reads.explain,
            m.GroupMembers: reads.list_group_members,
            m.Queues: reads.list_queues,
            m.Crons: reads.list_crons,
            m.Stats: operators.stats,
            m.History: self.history.get_history,
            m.Failures: failures.list_failures,
            m.ClusterStatus: operators.cluster_status,
            m.Audit: keys.read_audit_log,
            m.Subscribe: subscriptions.subscribe,
            m.Unsubscribe: subscriptions.unsubscribe,
            m.GiveUp: workers.give_up,
            m.Backup: replica.backups.handle_request,
            m.ReadNotes: self.key_values.read,
        }
        self._leader_only = frozenset(leaders)
        self._handlers = leaders | every_nodes
        assert self._handlers.keys() == ACCESS_RULES.keys(), (
            "every request type needs a handler and an authorization rule"
        )

    def dispatch(self, asker: Requester, message: m.Message) -> None:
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
            if self._router.is_removed and not isinstance(message, m.Hello):
                raise self._router.not_leader_error()  # older workers follow a hint only after a successful HELLO
            secret_scan.check_message(message)
            if asker.principal is not UNRESTRICTED:
                self._authorizer.authorize(asker, message)
                if isinstance(message, m.SubmitTask) and not asker.principal.queues.is_unrestricted:
                    handler = self._submit_restricted
            leader = self._router.leader_state
            way = choose_route(leader, needs_leader=self._needs_leader(message), is_relayed=asker.is_relayed)
            if way is Route.HANDLE:
                handler(asker, message)
            elif way is Route.HOLD:
                self.held.hold(asker, message)
            elif way is Route.RELAY:
                self.redispatch_held()  # what came before goes first
                self._relay.forward(self._router.leader_id, asker, message)
            else:
                raise self._router.not_leader_error()
        except TqError as error:
            if isinstance(error, PermissionDenied):
                self._log_rejection(asker, error)
            asker.send_error(rid, error)

    def redispatch_held(self) -> None:
        """Another leader, or another way to it: what was held for that is answered now, or refused."""
        if self.held:
            self.held.release(self.dispatch)

    def _needs_leader(self, message: m.Message) -> bool:
        if type(message) in self._leader_only:
            return True
        if isinstance(message, m.GiveUp):
            return message.claim is not None
        return getattr(message, "linearizable", False)
