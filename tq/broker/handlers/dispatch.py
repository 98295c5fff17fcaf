"""Dispatches each request to its handler, on this node or on the leader.

- Reads are served immediately, from the store's open transaction at the applied index (``reads.py``).
- Writes become commands for the proposer, and get their response when the entry is applied (``writes.py``,
  ``workers.py``).
- The remaining requests use the memory of this node or of the leader (``workers.py``, ``admin.py``,
  ``replica/subscriptions.py``).

This module defines which requests need the leader, and ``core/routing.py`` decides what happens to them on other nodes.
The rules in ``authz/policy.py`` are checked before any handler runs. Handlers validate only what the state machine
cannot: sizes before they enter the log, leadership, and capacity.

Every request gets exactly one response: a reply or an error with its request ID.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tq.broker.authn.authentication import Authenticator
from tq.broker.authz import secret_scan
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.authorization import Authorizer
from tq.broker.authz.policy import ACCESS_RULES
from tq.broker.cluster.forwarding_notices import ForwardingNotices
from tq.broker.cluster.held_requests import HeldRequests
from tq.broker.cluster.remote_nodes import RemoteNodes
from tq.broker.core.context import NodeContext
from tq.broker.core.principal import UNRESTRICTED
from tq.broker.core.requester import Requester
from tq.broker.core.routing import Route, choose_route
from tq.broker.handlers.admin import AdminHandlers
from tq.broker.handlers.api_keys import ApiKeyHandlers
from tq.broker.handlers.bulk_jobs import JobHandlers
from tq.broker.handlers.durable_tasks import DurableTaskHandlers
from tq.broker.handlers.failures import FailureHandlers
from tq.broker.handlers.history import HistoryHandlers
from tq.broker.handlers.key_values import KeyValueHandlers
from tq.broker.handlers.promises import PromiseHandlers
from tq.broker.handlers.reads import ReadHandlers
from tq.broker.handlers.schedules import CronHandlers
from tq.broker.handlers.signals import SignalHandlers
from tq.broker.handlers.workers import WorkerHandlers
from tq.broker.handlers.writes import WriteHandlers
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.pubsub import PubSub
from tq.broker.replica.replica import Replica
from tq.broker.replica.subscriptions import SubscriptionHandlers
from tq.broker.replica.task_streams import TaskStreams
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import StatusReporter
from tq.errors import BrokerUnavailable, PermissionDenied, TqError, Unsupported
from tq.protocol import messages as m
from tq.statemachine.views.queries import queues_of

HandlerTable = dict[type[m.Message], Callable[[Requester, Any], None]]
"""The handler for each type of request."""


class Dispatcher:
    """Authorizes and routes requests.

    Attributes:
        is_stopping: Whether the broker is shutting down, and rejects all requests.
        held: The requests that are waiting for a leader.
    """

    def __init__(
        self,
        context: NodeContext,
        replica: Replica,
        remote_nodes: RemoteNodes,
        leadership: Leadership,
        statistics: Statistics,
        status: StatusReporter,
        authenticator: Authenticator,
    ) -> None:
        """Create the handlers, and build the table of which one serves each type of request."""
        config, router, clock, deadlines = context.config, context.router, context.clock, context.deadlines
        self.is_stopping = False
        # The requests that are waiting for a leader to be elected.
        self.held = HeldRequests(clock, router.not_leader_error)
        self._router = router
        self._relay = remote_nodes.relay
        self._log_rejection = authenticator.log_rejection
        leases, propose, confirm = leadership.leases, leadership.propose, leadership.leader_check.confirm
        auditor = Auditor(
            config.requires_api_keys, propose, lambda: replica.machine.format, remote_nodes.format_gate.format_error
        )
        self._authorizer = Authorizer(leases, clock)
        reads = ReadHandlers(replica, router, confirm, leases, statistics.queue_summary)
        jobs = JobHandlers(replica, auditor, clock)
        writes = WriteHandlers(
            replica,
            leadership,
            auditor,
            jobs,
            clock,
            statistics.counters.submit_latency,
            remote_nodes.format_gate.format_error,
        )
        durable_tasks = DurableTaskHandlers(replica, auditor, reads.prepare_task)
        promises = PromiseHandlers(replica, leadership)
        signals = SignalHandlers(replica, leadership, auditor, writes.check_disk)
        workers = WorkerHandlers(replica, leadership, config.leases, context.random, auditor, statistics.add_marker)
        notices = ForwardingNotices(router, deadlines, lambda: replica.events.sent_index)
        self._relay.on_opened = notices.on_relay_opened
        admin = AdminHandlers(replica, leadership, statistics, status, authenticator, auditor, router, notices)
        keys = ApiKeyHandlers(replica, auditor, confirm, self._authorizer.revoking_keys, authenticator.last_used)
        schedules = CronHandlers(replica, propose, auditor)
        subscriptions = SubscriptionHandlers(context.node, replica.applier, replica.events, replica.waits, router)
        failures = FailureHandlers(replica, clock)
        self.history = HistoryHandlers(replica, statistics, remote_nodes)
        self.key_values = KeyValueHandlers(replica, propose, deadlines)
        self.pubsub = PubSub(deadlines, replica.chunked_replies)
        self.streams = TaskStreams(clock, deadlines, replica.chunked_replies, lambda id: queues_of(replica.txn, id))
        # The submission handler for API keys that are restricted to some queues.
        self._submit_restricted: Callable[[Requester, Any], None] = writes.submit_restricted
        # Only the leader serves these requests. Other nodes forward them.
        leader_handlers: HandlerTable = {
            m.SubmitTask: writes.submit,
            m.Resolve: durable_tasks.resolve,
            m.RunAgain: writes.run_again,
            m.CancelTask: writes.cancel,
            m.Settle: promises.settle,
            m.Signal: signals.send,
            m.PeekSignal: signals.peek,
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
            m.Workers: admin.list_workers,
            m.DrainWorker: workers.drain,
            m.ChangeCluster: admin.change_cluster,
            m.Keys: keys.manage_keys,
            m.SetCron: schedules.change,
            m.DeclareCrons: schedules.declare,
            m.Tell: self._publish,
            m.ReadStream: self.streams.read,
            m.Hear: self.pubsub.poll,
            m.ChangeNotes: self.key_values.change,
        }
        # Every node serves these requests itself.
        local_handlers: HandlerTable = {
            m.Hello: admin.hello,
            m.Ping: admin.ping,
            m.WhoAmI: admin.who_am_i,
            m.LogIn: admin.log_in,
            m.GetTask: reads.get_task,
            m.GetStates: reads.get_states,
            m.GetSteps: reads.get_steps,
            m.ListDurable: durable_tasks.list_tasks,
            m.ListTasks: reads.list_tasks,
            m.WaitTask: reads.wait_task,
            m.Jobs: jobs.list_jobs,
            m.ExplainTask: reads.explain,
            m.GroupMembers: reads.list_group_members,
            m.Queues: reads.list_queues,
            m.Crons: reads.list_crons,
            m.Stats: admin.stats,
            m.History: self.history.get_history,
            m.Failures: failures.list_failures,
            m.ClusterStatus: admin.cluster_status,
            m.Audit: keys.read_audit_log,
            m.Subscribe: subscriptions.subscribe,
            m.Unsubscribe: subscriptions.unsubscribe,
            m.GiveUp: workers.give_up,
            m.Backup: replica.backups.handle_request,
            m.ReadNotes: self.key_values.read,
        }
        self._leader_only = frozenset(leader_handlers)
        self._handlers = leader_handlers | local_handlers
        assert self._handlers.keys() == ACCESS_RULES.keys(), (
            "every request type needs a handler and an authorization rule"
        )

    def _publish(self, requester: Requester, message: m.Tell) -> None:
        """Deliver messages to their subscribers, and retain those that are partial results of tasks."""
        self.pubsub.publish(requester, message)
        self.streams.retain(message)

    def dispatch(self, requester: Requester, message: m.Message) -> None:
        """Authorize a request, then handle it here, forward it to the leader, hold it until there is a leader, or
        reject it.

        The response may be sent now or later. Errors that a client can cause are sent to it, not raised.
        """
        handler = self._handlers.get(type(message))
        rid: int = message.rid  # type: ignore[attr-defined]  # Every request has a rid.
        try:
            if handler is None:
                raise Unsupported(f"this broker does not support {type(message).__name__} requests")
            if self.is_stopping:
                raise BrokerUnavailable(
                    "this broker is stopping. Nothing was changed. Try another node", retry_after=0.2
                )
            if self._router.is_removed and not isinstance(message, m.Hello):
                # HELLO is exempt: older workers follow a redirect only after it.
                raise self._router.not_leader_error()
            # Reject a request whose text fields contain a secret, such as an API key.
            secret_scan.check_message(message)
            if requester.principal is not UNRESTRICTED:
                self._authorizer.authorize(requester, message)
                if isinstance(message, m.SubmitTask) and not requester.principal.queues.is_unrestricted:
                    handler = self._submit_restricted
            leader_state = self._router.leader_state
            request_route = choose_route(
                leader_state, needs_leader=self._needs_leader(message), is_relayed=requester.is_relayed
            )
            if request_route is Route.HANDLE:
                handler(requester, message)
            elif request_route is Route.HOLD:
                self.held.hold(requester, message)
            elif request_route is Route.RELAY:
                self.redispatch_held()  # Held requests go first, to preserve the order.
                self._relay.forward(self._router.leader_id, requester, message)
            else:
                raise self._router.not_leader_error()
        except TqError as error:
            if isinstance(error, PermissionDenied):
                self._log_rejection(requester, error)
            requester.send_error(rid, error)

    def redispatch_held(self) -> None:
        """Route the requests that were held back for lack of a leader, now that the leader or its connection has
        changed.
        """
        if self.held:
            self.held.release(self.dispatch)

    def _needs_leader(self, message: m.Message) -> bool:
        """Return whether only the leader can handle this request.

        Besides the leader-only request types, this applies to linearizable reads and to abandoning a worker's claim.
        """
        if type(message) in self._leader_only:
            return True
        if isinstance(message, m.GiveUp):
            return message.claim is not None
        return getattr(message, "linearizable", False)
