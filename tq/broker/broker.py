"""The broker as a plain object: the parts of one node, joined. It sees no socket, no task of trio and no clock but
the one it is given, so the simulator runs the very same object.

The shell (``run.py``) calls, on the one thread that decides:
    ``before_turn`` → ``node.turn`` → ``on_committed`` whenever something may have changed (``raft/driver.py``),
    ``on_role`` when leadership changes, ``look`` every ``services.PERIOD_MS`` or as ``look_wait_ms`` says,
    ``request`` for each request.

The constructor joins the parts, each made with those before it:
    ``replica``: the state, as the log makes it, with its waits, events and copies,
    ``statistics``: what this node counts,
    ``others``: the other nodes, with what is relayed to them and what they report,
    ``leadership``: what only the leader does,
    ``authentication``: who asks,
    ``dispatch``: what answers a request, and where.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import structlog

from tq.broker.authn.authentication import (
    ANONYMOUS_ID,
    KEYS_USED_FIELD,
    AdminKeys,
    Authenticator,
    PrincipalId,
    no_admin_keys,
)
from tq.broker.authn.key_expiry import KeyExpiryMonitor
from tq.broker.cluster import notices
from tq.broker.cluster.format_gate import FORMATS_FIELD as FORMATS_KEY
from tq.broker.cluster.notices import Notice
from tq.broker.cluster.relay import RelaySink
from tq.broker.cluster.remote_nodes import RemoteNodes
from tq.broker.core.background import BackgroundRunner, InlineRunner
from tq.broker.core.connection import Connection
from tq.broker.core.context import NodeContext, Send
from tq.broker.core.deadlines import Deadlines
from tq.broker.core.framing import TURN_S, handle_buffered_requests
from tq.broker.core.periodic import IDLE_TICK_MS, RATE_LIMIT_TICK_MS, TICK_MS
from tq.broker.core.requester import Requester
from tq.broker.core.routing import LeaderState, Router
from tq.broker.handlers.dispatch import Dispatcher
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.applier import LogEntry
from tq.broker.replica.replica import Replica
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import StatusReporter
from tq.config import Config
from tq.protocol import messages as m
from tq.protocol.connection import State
from tq.raft.node import Node
from tq.raft.read_index import ReadResult
from tq.raft.transport.frames import CHANNEL_FORWARD
from tq.statemachine.results import ApplyResult
from tq.store.store import Store
from tq.store.txn import ReadTxn
from tq.system import Clock, Disk, Random

REMOVED_DRAIN_MS: Final = 1_000
"""How long a removed node keeps a connection open for the responses to relayed requests."""


def send_nowhere(_peer: str, _channel: int, _message: bytes) -> bool:
    """``Send`` of a node without others."""
    return False


class Broker:
    def __init__(
        self,
        config: Config,
        store: Store,
        node: Node,
        disk: Disk,
        clock: Clock,
        random: Random,
        cluster_id: bytes,
        send: Send = send_nowhere,
        new_background: Callable[[], BackgroundRunner] = InlineRunner,
        admin_keys: AdminKeys = no_admin_keys,
        secrets: Sequence[bytes] = (),
    ) -> None:
        """Most of them: see ``NodeContext``.

        Args:
            admin_keys: what ``auth.admin_key_file`` has now.
            secrets: of the nodes of this cluster, the first to sign with; none: this one signs for itself.
        """
        self.config = config
        self.node = node
        self.clock = clock
        self.request_tick: Callable[[], None] = _noop  # set by who waits longer for the next look
        self.connections: dict[Connection, None] = {}
        self.unflushed: dict[Connection, None] = {}  # in order, both, so that a simulated run can be repeated
        self._relayed_with_requests: dict[Connection, None] = {}  # of other nodes, with requests that are not answered
        self._was_removed = False
        self._relay_deadline_s: float | None = None  # they are, in this turn
        self.deadlines = Deadlines(clock, lambda: self.request_tick())
        self.router = Router(config, node, clock)
        log = structlog.get_logger("tq.broker").bind(node=config.node.id)
        self._context = context = NodeContext(
            config, store, node, disk, clock, random, cluster_id, send, new_background, self.deadlines, self.router, log
        )
        self.replica = replica = Replica(context, self._on_applied, self._on_state_replaced)
        self.statistics = statistics = Statistics(context, replica)
        self.remote_nodes = others = RemoteNodes(
            context,
            self._open_relayed,
            self._own_status,
            self._on_status_received,
            lambda what: self.dispatcher.history.local_history(what),
        )
        self.leadership = leadership = Leadership(context, replica, others)
        self.authenticator = authentication = Authenticator(context, replica, admin_keys, secrets, self.handle_request)
        self._key_expiry = KeyExpiryMonitor(context, replica, authentication)
        self.status = status = StatusReporter(
            context,
            replica,
            others,
            leadership,
            statistics.counters,
            authentication,
            self._key_expiry,
            self.connections,
        )
        self.dispatcher = Dispatcher(context, replica, others, leadership, statistics, status, authentication)

    # ---- called by the shell -----------------------------------------------------------------------

    def before_turn(self) -> None:
        if self.router.poll_leader_change() and (leader := self.node.leader_id) is not None:
            self.statistics.add_marker("leader", node=leader, term=self.node.term)
            self.remote_nodes.relay.on_leader_changed(leader)
            if leader != self.config.node.id:  # else when it serves
                self.dispatcher.redispatch_held()
            self.flush()
        self.replica.snapshots.before_turn()
        self._relay_deadline_s = None
        self._serve_relayed()
        self.replica.chunked_replies.run_once()
        self.flush()
        if self.leadership.proposer.has_work:
            self.leadership.claims.wake_for_expected(has_capacity=self.leadership.proposer.has_capacity)
        if self.leadership.proposer.before_turn():
            self.flush()

    def on_committed(self, entries: Sequence[LogEntry]) -> None:
        """Apply, answer, and send what was answered."""
        self.request_tick()
        self.replica.applier.apply(entries)
        if self.is_serving:
            self.dispatcher.redispatch_held()  # what came when it did not yet
        self.leadership.node_replacement.run_once()
        self.flush()

    def on_role(self, is_leader: bool) -> None:
        self.request_tick()
        if is_leader:
            self.leadership.on_elected()
        else:
            self.leadership.on_stepped_down()
            self.dispatcher.pubsub.clear()
            self.flush()

    def on_reads(self, ends: Sequence[ReadResult]) -> None:
        """Leadership was confirmed for these reads, or is over."""
        self.leadership.leader_check.on_reads_finished(ends)
        self.flush()

    def on_peer(self, peer: str, is_reachable: bool) -> None:
        """Whether messages can be sent to another node has changed."""
        self.router.on_peer_changed(peer, is_reachable=is_reachable)
        self.remote_nodes.format_gate.on_peer_changed(peer, is_reachable)
        if is_reachable:
            self.remote_nodes.address_announcer.announce_to(peer)
            self.remote_nodes.relay.resend_closes()
            self.dispatcher.redispatch_held()
        else:
            self.remote_nodes.relay.on_peer_lost(peer)
        self.flush()

    def on_peer_message(self, peer: str, channel: int, message: bytes) -> None:
        if channel == CHANNEL_FORWARD:
            connection = self.remote_nodes.relay.on_message(peer, message)
            if connection is not None:
                self._relayed_with_requests[connection] = None
                self._serve_relayed()
        elif notices.is_notice(Notice.ADDRESS, message):
            self.remote_nodes.address_announcer.on_notice(peer, message)
        elif notices.is_notice(Notice.JOIN_REQUEST, message):
            self.leadership.membership.join_requests.on_join_request(message, peer)
        elif notices.is_notice(Notice.REACHABILITY, message):
            self.leadership.membership.join_requests.on_reachability(peer, message)
        else:
            self.remote_nodes.status_fanout.on_message(peer, message)
            self.remote_nodes.format_gate.on_peer_message(peer)
        self.flush()

    def tick(self) -> None:
        """What is due by time: deadlines, services of the leader, a checkpoint, the disk."""
        self.deadlines.run_due()
        self._check_removal()
        self.remote_nodes.relay.resend_closes()
        self.remote_nodes.address_announcer.run_once()
        self.leadership.node_replacement.run_once()
        self.leadership.membership.tick()
        self.dispatcher.held.reject_expired()
        if self.router.leader_state is LeaderState.LOST:
            self.remote_nodes.relay.on_leader_changed(None)  # cut off, it may be: the clients can go elsewhere
        self.leadership.disk_watch.run_once()
        self.node.limit_log_size(self.leadership.disk_watch.log_bytes_max)
        self.remote_nodes.clock_skew.run_once()
        self._key_expiry.run_once()
        self.statistics.run_once()
        self.authenticator.password_checker.tick()
        if self.is_serving and not self.dispatcher.is_stopping:
            self.leadership.run_once()
        self.replica.run_once()
        self.flush()

    def rate_limit_delay_ms(self) -> float:
        """Until ``open_limits`` has something to do, as it seems now."""
        return max(RATE_LIMIT_TICK_MS, self.leadership.timers.rate_limit_delay_ms()) if self.is_serving else math.inf

    def advance_rate_limits(self) -> None:
        """Between two looks: a rate that lets a task start every 10 ms cannot wait for them."""
        if self.is_serving and not self.dispatcher.is_stopping:
            self.leadership.timers.run_once()
            self.flush()

    def tick_delay_ms(self) -> float:
        """Until the next look, if nothing stirs before. With nothing to do by time,
        a wake is what an idle node costs."""
        is_at_rest = (
            self.replica.is_idle
            and not len(self.leadership.leases)
            and self.leadership.proposer.is_idle
            and self.remote_nodes.relay.is_idle
            and not self.dispatcher.is_stopping
            and not self.dispatcher.held
            and not self.authenticator.password_checker.is_busy
        )
        if not is_at_rest:
            return TICK_MS
        wait_ms: float = IDLE_TICK_MS
        deadline_ms = self.deadlines.wait_ms()
        if deadline_ms is not None:
            wait_ms = min(wait_ms, deadline_ms)
        if self.is_serving:
            wait_ms = min(wait_ms, self.leadership.wait_ms())
        return max(TICK_MS, wait_ms)

    def receive_data(self, connection: Connection, data: bytes) -> bool:
        """Of a client that is known. False at the end of the stream."""
        return self.leadership.fast_path.receive_data(self, connection, data)

    def handle_request(self, asker: Requester, message: m.Message) -> None:
        self.statistics.counters.requests += 1
        self.dispatcher.dispatch(asker, message)

    def on_connection_rejected(self) -> None:
        """There are as many as this broker takes."""
        self.statistics.counters.connections_rejected += 1

    def release_undelivered(self, session: bytes, grants: list[Any]) -> None:
        """A connection closed before its grants had left, or their claim was given up."""
        self.leadership.claims.release_undelivered(session, grants)

    def flush(self) -> None:
        """Hand all queued replies to the kernel."""
        while self.unflushed:
            for connection in list(self.unflushed):  # to take the first one again and again gets slower with each
                if self.unflushed.pop(connection, connection) is None:
                    connection.flush()

    def stop(self) -> None:
        """No new work from now on: tell the peers, answer what is only waiting."""
        self.dispatcher.is_stopping = True
        for connection in list(self.connections):
            connection.send(m.GoAway("the broker is stopping", self.router.remote_leader_address))
        self.leadership.claims.stop()
        self.dispatcher.pubsub.clear()
        self.replica.waits.clear()
        self.dispatcher.key_values.wake_all()
        self.dispatcher.redispatch_held()  # to be refused
        self.flush()

    @property
    def request_count(self) -> int:
        """How many came since it was started."""
        return self.statistics.counters.requests

    @property
    def is_idle(self) -> bool:
        """Nothing in flight, nothing unsent: a stopping broker may close."""
        is_written = all(connection.unsent_bytes == 0 for connection in self.connections)
        return (
            is_written
            and self.leadership.proposer.is_idle
            and self.remote_nodes.relay.is_idle
            and not self.replica.chunked_replies
        )

    @property
    def is_ready(self) -> bool:
        """Clients may be sent here: this node leads and serves, or it follows and has what was accepted before it came.
        So one node of a cluster may be restarted after the other."""
        if self.router.is_removed:
            return False
        if self.dispatcher.is_stopping or self.is_serving:
            return self.is_serving and not self.dispatcher.is_stopping
        needed_index = self.node.catch_up_index
        return needed_index is not None and self.applied_index >= needed_index

    # ---- to look at --------------------------------------------------------------------------------

    @property
    def txn(self) -> ReadTxn:
        return self.replica.applier.txn

    @property
    def applied_index(self) -> int:
        return self.replica.applier.applied_index

    @property
    def is_serving(self) -> bool:
        return self.router.is_serving

    # ---- inside ------------------------------------------------------------------------------------

    def _check_removal(self) -> None:
        """Send clients to a member when this node is removed. Their waits and event streams would never end here."""
        is_new, self._was_removed = self.router.is_removed and not self._was_removed, self.router.is_removed
        if not is_new:
            return
        self._context.log.warning(
            "this node was removed from the cluster and no longer serves requests. Stop its broker"
        )
        refusal = self.router.not_leader_error()
        for connection in list(self.connections):
            if not connection.is_relayed and connection.protocol.state is State.OPEN:
                connection.send(m.GoAway(refusal.message, refusal.leader))
                self.deadlines.call_later(REMOVED_DRAIN_MS, partial(connection.close_with_error, refusal))

    def _own_status(self) -> dict[str, Any]:
        return {
            **self.status.node_status(),
            FORMATS_KEY: self.remote_nodes.format_gate.supported_range(),
            KEYS_USED_FIELD: self.authenticator.last_used(),
        }

    def _on_status_received(self, peer: str, status: dict[str, Any]) -> None:
        self.status.peer_reports[peer] = status
        self.remote_nodes.format_gate.on_report(peer, status.pop(FORMATS_KEY, None))
        self.authenticator.merge_last_used(status.pop(KEYS_USED_FIELD, {}))
        self.remote_nodes.clock_skew.on_report(peer, status["wall_ms"])
        self.leadership.disk_watch.on_peer_report(peer, bool(status["disk_is_low"]), status["disk_free_bytes"])

    def _on_state_replaced(self) -> None:
        self.replica.on_state_replaced()
        self.statistics.on_state_replaced()
        self.dispatcher.key_values.wake_all()
        self.authenticator.on_state_replaced()

    def _on_applied(self, entry: LogEntry, applied: ApplyResult | None) -> None:
        if applied is None:
            self.leadership.proposer.on_applied(entry.term, entry.index, [])
            self.replica.waits.on_index_applied(entry.index)
            return
        self.replica.log_time.observe(applied.time_ms)
        self.replica.warn_if_settings_differ()
        if self.is_serving:
            self.leadership.update_leases(applied)
        self.leadership.proposer.on_applied(entry.term, entry.index, applied.responses)
        self.flush()  # who waits for an answer need not wait for what is left to do here
        self.replica.waits.on_applied(entry.index, applied.events)
        self.replica.events.on_applied(applied)
        self.statistics.on_applied(applied)
        if applied.api_keys_changed:
            self.leadership.session_revoker.on_keys_changed()
            self.authenticator.on_keys_changed(applied.api_keys_changed)
        if applied.values_changed:
            self.dispatcher.key_values.on_keys_written(applied.values_changed)
        if self.is_serving:
            self.leadership.notify_workers(applied)

    def _open_relayed(self, way: RelaySink, peer: str, who: PrincipalId | None) -> Connection:
        """The end here of a client that is connected to another node."""
        connection = Connection(way, peer, self.unflushed, self.release_undelivered)
        connection.is_relayed = True
        connection.now_s = self.clock.monotonic_s
        self.authenticator.authenticate_relayed(connection, who or ANONYMOUS_ID)
        connection.protocol.skip_hello()
        self.connections[connection] = None
        connection.on_close[self] = lambda: self.connections.pop(connection, None)
        return connection

    def _serve_relayed(self) -> None:
        """All clients of other nodes together have as long a turn as one that is here."""
        while self._relayed_with_requests:
            now_s = self.clock.monotonic_s()
            if self._relay_deadline_s is None:
                self._relay_deadline_s = now_s + TURN_S
            elif now_s >= self._relay_deadline_s:
                self._context.wake()
                return
            connection = next(iter(self._relayed_with_requests))
            del self._relayed_with_requests[connection]
            if connection.is_closed:
                continue
            if not handle_buffered_requests(self, connection):
                connection.close()
            elif connection.has_buffered_requests:
                self._relayed_with_requests[connection] = None


def _noop() -> None:
    """Nobody waits to be told."""
