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

from tq.broker.authn.authentication import KEYS_USED, WHO_NONE, AdminKeys, Authentication, Who, no_admin_keys
from tq.broker.authn.key_expiry import KeyWatch
from tq.broker.cluster import notices
from tq.broker.cluster.format_gate import KEY as FORMATS_KEY
from tq.broker.cluster.notices import Notice
from tq.broker.cluster.relay import WayBack
from tq.broker.cluster.remote_nodes import OtherNodes
from tq.broker.core.background import InlineWork, LongWork
from tq.broker.core.connection import Connection
from tq.broker.core.context import NodeContext, Send
from tq.broker.core.deadlines import Deadlines
from tq.broker.core.framing import TURN_S, answer_requests
from tq.broker.core.periodic import LIMITS_MS, PERIOD_MS, REST_MS
from tq.broker.core.requester import Asker
from tq.broker.core.routing import Leader, Routing
from tq.broker.handlers.dispatch import Dispatch
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.applier import LogEntry
from tq.broker.replica.replica import Replica
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import Status
from tq.config import Config
from tq.protocol import messages as m
from tq.protocol.connection import State
from tq.raft.node import Node
from tq.raft.read_index import ReadEnd
from tq.raft.transport.frames import CHANNEL_FORWARD
from tq.statemachine.results import Applied
from tq.store.store import Store
from tq.store.txn import ReadTxn
from tq.system import Clock, Disk, Random

REMOVED_DRAIN_MS: Final = 1_000
"""How long a removed node keeps a connection open for the responses to relayed requests."""


def alone(_peer: str, _channel: int, _message: bytes) -> bool:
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
        send: Send = alone,
        new_work: Callable[[], LongWork] = InlineWork,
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
        self.stir: Callable[[], None] = _nothing  # set by who waits longer for the next look
        self.connections: dict[Connection, None] = {}
        self.dirty: dict[Connection, None] = {}  # in order, both, so that a simulated run can be repeated
        self._relayed: dict[Connection, None] = {}  # of other nodes, with requests that are not answered
        self._was_removed = False
        self._relayed_until_s: float | None = None  # they are, in this turn
        self.deadlines = Deadlines(clock, lambda: self.stir())
        self.routing = Routing(config, node, clock)
        log = structlog.get_logger("tq.broker").bind(node=config.node.id)
        self._context = context = NodeContext(
            config, store, node, disk, clock, random, cluster_id, send, new_work, self.deadlines, self.routing, log
        )
        self.replica = replica = Replica(context, self._on_applied, self._state_replaced)
        self.statistics = statistics = Statistics(context, replica)
        self.others = others = OtherNodes(
            context,
            self._open_relayed,
            self._own_status,
            self._status_received,
            lambda what: self.dispatch.history.own(what),
        )
        self.leadership = leadership = Leadership(context, replica, others)
        self.authentication = authentication = Authentication(context, replica, admin_keys, secrets, self.request)
        self._key_watch = KeyWatch(context, replica, authentication)
        self.status = status = Status(
            context, replica, others, leadership, statistics.counters, authentication, self._key_watch, self.connections
        )
        self.dispatch = Dispatch(context, replica, others, leadership, statistics, status, authentication)

    # ---- called by the shell -----------------------------------------------------------------------

    def before_turn(self) -> None:
        if self.routing.has_changed() and (leader := self.node.leader_id) is not None:
            self.statistics.mark("leader", node=leader, term=self.node.term)
            self.others.relay.leader_is(leader)
            if leader != self.config.node.id:  # else when it serves
                self.dispatch.ask_again()
            self.flush()
        self.replica.snapshots.before_turn()
        self._relayed_until_s = None
        self._answer_relayed()
        self.replica.sliced_answers.run_once()
        self.flush()
        if self.leadership.proposer.has_work:
            self.leadership.claims.feed_expected(has_room=self.leadership.proposer.has_room)
        if self.leadership.proposer.before_turn():
            self.flush()

    def on_committed(self, entries: Sequence[LogEntry]) -> None:
        """Apply, answer, and send what was answered."""
        self.stir()
        self.replica.applier.apply(entries)
        if self.is_serving:
            self.dispatch.ask_again()  # what came when it did not yet
        self.leadership.replacing.run_once()
        self.flush()

    def on_role(self, is_leader: bool) -> None:
        self.stir()
        if is_leader:
            self.leadership.begin()
        else:
            self.leadership.end()
            self.dispatch.pubsub.clear()
            self.flush()

    def on_reads(self, ends: Sequence[ReadEnd]) -> None:
        """Leadership was confirmed for these reads, or is over."""
        self.leadership.confirming.ended(ends)
        self.flush()

    def on_peer(self, peer: str, is_reachable: bool) -> None:
        """Whether messages can be sent to another node has changed."""
        self.routing.peer_changed(peer, is_reachable=is_reachable)
        self.others.formats.connected(peer, is_reachable)
        if is_reachable:
            self.others.moving.greet(peer)
            self.others.relay.send_again()
            self.dispatch.ask_again()
        else:
            self.others.relay.peer_lost(peer)
        self.flush()

    def on_peer_message(self, peer: str, channel: int, message: bytes) -> None:
        if channel == CHANNEL_FORWARD:
            connection = self.others.relay.received(peer, message)
            if connection is not None:
                self._relayed[connection] = None
                self._answer_relayed()
        elif notices.is_a(Notice.LISTENS, message):
            self.others.moving.received(peer, message)
        elif notices.is_a(Notice.WAITS, message):
            self.leadership.adding.waiting_room.received(message, peer)
        elif notices.is_a(Notice.REACHES, message):
            self.leadership.adding.waiting_room.answered(peer, message)
        else:
            self.others.gather.received(peer, message)
            self.others.formats.speaks(peer)
        self.flush()

    def look(self) -> None:
        """What is due by time: deadlines, services of the leader, a checkpoint, the disk."""
        self.deadlines.run()
        self._notice_removal()
        self.others.relay.send_again()
        self.others.moving.run_once()
        self.leadership.replacing.run_once()
        self.leadership.adding.look()
        self.dispatch.held.look()
        if self.routing.leader is Leader.LOST:
            self.others.relay.leader_is(None)  # cut off, it may be: the clients can go elsewhere
        self.leadership.disk_watch.run_once()
        self.node.spare_disk(self.leadership.disk_watch.log_bytes_max)
        self.others.clock_watch.run_once()
        self._key_watch.run_once()
        self.statistics.run_once()
        self.authentication.password_check.look()
        if self.is_serving and not self.dispatch.is_stopping:
            self.leadership.run_once()
        self.replica.run_once()
        self.flush()

    def limits_wait_ms(self) -> float:
        """Until ``open_limits`` has something to do, as it seems now."""
        return max(LIMITS_MS, self.leadership.timers.opens_ms()) if self.is_serving else math.inf

    def open_limits(self) -> None:
        """Between two looks: a rate that lets a task start every 10 ms cannot wait for them."""
        if self.is_serving and not self.dispatch.is_stopping:
            self.leadership.timers.run_once()
            self.flush()

    def look_wait_ms(self) -> float:
        """Until the next look, if nothing stirs before. With nothing to do by time,
        a wake is what an idle node costs."""
        is_at_rest = (
            self.replica.is_at_rest
            and not len(self.leadership.leases)
            and self.leadership.proposer.is_idle
            and self.others.relay.is_idle
            and not self.dispatch.is_stopping
            and not self.dispatch.held
            and not self.authentication.password_check.is_busy
        )
        if not is_at_rest:
            return PERIOD_MS
        wait_ms: float = REST_MS
        deadline_ms = self.deadlines.wait_ms()
        if deadline_ms is not None:
            wait_ms = min(wait_ms, deadline_ms)
        if self.is_serving:
            wait_ms = min(wait_ms, self.leadership.wait_ms())
        return max(PERIOD_MS, wait_ms)

    def take_requests(self, connection: Connection, data: bytes) -> bool:
        """Of a client that is known. False at the end of the stream."""
        return self.leadership.single_caller.read(self, connection, data)

    def request(self, asker: Asker, message: m.Message) -> None:
        self.statistics.counters.requests += 1
        self.dispatch.request(asker, message)

    def connection_refused(self) -> None:
        """There are as many as this broker takes."""
        self.statistics.counters.connections_refused += 1

    def release_undelivered(self, session: bytes, grants: list[Any]) -> None:
        """A connection closed before its grants had left, or their claim was given up."""
        self.leadership.claims.release_undelivered(session, grants)

    def flush(self) -> None:
        """Hand all queued replies to the kernel."""
        while self.dirty:
            for connection in list(self.dirty):  # to take the first one again and again gets slower with each
                if self.dirty.pop(connection, connection) is None:
                    connection.flush()

    def stop(self) -> None:
        """No new work from now on: tell the peers, answer what is only waiting."""
        self.dispatch.is_stopping = True
        for connection in list(self.connections):
            connection.send(m.GoAway("the broker is stopping", self.routing.leader_elsewhere))
        self.leadership.claims.stop()
        self.dispatch.pubsub.clear()
        self.replica.waits.clear()
        self.dispatch.key_values.begin_anew()
        self.dispatch.ask_again()  # to be refused
        self.flush()

    @property
    def requests(self) -> int:
        """How many came since it was started."""
        return self.statistics.counters.requests

    @property
    def is_idle(self) -> bool:
        """Nothing in flight, nothing unsent: a stopping broker may close."""
        is_written = all(connection.out_bytes == 0 for connection in self.connections)
        return (
            is_written
            and self.leadership.proposer.is_idle
            and self.others.relay.is_idle
            and not self.replica.sliced_answers
        )

    @property
    def is_ready(self) -> bool:
        """Clients may be sent here: this node leads and serves, or it follows and has what was accepted before it came.
        So one node of a cluster may be restarted after the other."""
        if self.routing.is_removed:
            return False
        if self.dispatch.is_stopping or self.is_serving:
            return self.is_serving and not self.dispatch.is_stopping
        needed_index = self.node.needed_index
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
        return self.routing.is_serving

    # ---- inside ------------------------------------------------------------------------------------

    def _notice_removal(self) -> None:
        """Send clients to a member when this node is removed. Their waits and event streams would never end here."""
        is_new, self._was_removed = self.routing.is_removed and not self._was_removed, self.routing.is_removed
        if not is_new:
            return
        self._context.log.warning(
            "this node was removed from the cluster and no longer serves requests. Stop its broker"
        )
        refusal = self.routing.refusal()
        for connection in list(self.connections):
            if not connection.is_relayed and connection.protocol.state is State.OPEN:
                connection.send(m.GoAway(refusal.message, refusal.leader))
                self.deadlines.after(REMOVED_DRAIN_MS, partial(connection.end, refusal))

    def _own_status(self) -> dict[str, Any]:
        return {
            **self.status.of_node(),
            FORMATS_KEY: self.others.formats.known(),
            KEYS_USED: self.authentication.used(),
        }

    def _status_received(self, peer: str, status: dict[str, Any]) -> None:
        self.status.reports[peer] = status
        self.others.formats.reported(peer, status.pop(FORMATS_KEY, None))
        self.authentication.used_elsewhere(status.pop(KEYS_USED, {}))
        self.others.clock_watch.reported(peer, status["wall_ms"])
        self.leadership.disk_watch.reported(peer, bool(status["disk_is_low"]), status["disk_free_bytes"])

    def _state_replaced(self) -> None:
        self.replica.begin_anew()
        self.statistics.begin_anew()
        self.dispatch.key_values.begin_anew()
        self.authentication.begin_anew()

    def _on_applied(self, entry: LogEntry, applied: Applied | None) -> None:
        if applied is None:
            self.leadership.proposer.applied(entry.term, entry.index, [])
            self.replica.waits.reached(entry.index)
            return
        self.replica.log_time.seen(applied.time_ms)
        self.replica.compare_settings()
        if self.is_serving:
            self.leadership.remember(applied)
        self.leadership.proposer.applied(entry.term, entry.index, applied.answers)
        self.flush()  # who waits for an answer need not wait for what is left to do here
        self.replica.waits.applied(entry.index, applied.events)
        self.replica.events.applied(applied)
        self.statistics.applied(applied)
        if applied.keys_changed:
            self.leadership.end_sessions.keys_changed()
            self.authentication.keys_changed(applied.keys_changed)
        if applied.notes_changed:
            self.dispatch.key_values.changed(applied.notes_changed)
        if self.is_serving:
            self.leadership.pass_on(applied)

    def _open_relayed(self, way: WayBack, peer: str, who: Who | None) -> Connection:
        """The end here of a client that is connected to another node."""
        connection = Connection(way, peer, self.dirty, self.release_undelivered)
        connection.is_relayed = True
        connection.now_s = self.clock.monotonic_s
        self.authentication.enter_relayed(connection, who or WHO_NONE)
        connection.protocol.skip_hello()
        self.connections[connection] = None
        connection.on_close[self] = lambda: self.connections.pop(connection, None)
        return connection

    def _answer_relayed(self) -> None:
        """All clients of other nodes together have as long a turn as one that is here."""
        while self._relayed:
            now_s = self.clock.monotonic_s()
            if self._relayed_until_s is None:
                self._relayed_until_s = now_s + TURN_S
            elif now_s >= self._relayed_until_s:
                self._context.wake()
                return
            connection = next(iter(self._relayed))
            del self._relayed[connection]
            if connection.is_closed:
                continue
            if not answer_requests(self, connection):
                connection.close()
            elif connection.has_more:
                self._relayed[connection] = None


def _nothing() -> None:
    """Nobody waits to be told."""
