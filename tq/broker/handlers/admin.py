"""What is asked of the node itself, mostly by operators: who works, what was counted, how the nodes are; and that
another node lead or be replaced."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from typing import Any, Final

import attrs

from tq import limits
from tq.auth.permissions import QueueScope, names_of
from tq.broker.authn.authentication import Authenticator
from tq.broker.authn.key_expiry import EXPIRY_WARNING_PREFIX
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.queue_filter import is_task_visible
from tq.broker.core.deferred_replies import ResultCallback, make_responder
from tq.broker.core.requester import Requester
from tq.broker.core.routing import Router
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.leases import WorkerSession
from tq.broker.replica.replica import Replica
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import StatusReporter
from tq.errors import InvalidRequest, TqError, Unsupported
from tq.model import cbor
from tq.model.enums import FEATURES
from tq.protocol import messages as m
from tq.protocol.peer import NODES, REMOVED, RESTORED, RESTORED_INDEX_MIN
from tq.statemachine.attempts.session_state import read_leases

WORKERS_PER_CHUNK: Final = 50
CHUNK_BYTES: Final = 64 * limits.KIB
WORKERS_REPLY_BYTES: Final = limits.FRAME_BYTES_MAX // 2
"""Of all together. Where they have more to say, each shows NAMES_SHOWN of its types and queues."""
NAMES_SHOWN: Final = 10
NODE_STATS: Final = (
    "node", "version", "uptime_ms", "disk_free_bytes", "disk_is_low", "clock_offset_ms", "clock", "peers", "raft",
)  # fmt: skip
"""Numbers that tell nothing of what is in its queues."""
WORKER_TASK_STATS: Final = frozenset({"running", "stuck", "claimed", "completed", "failed", "stopped", "stale"})
"""In what a worker says of itself."""


@attrs.frozen(eq=False)
class AdminHandlers:
    _replica: Replica
    _leadership: Leadership
    _statistics: Statistics
    _status: StatusReporter
    _authenticator: Authenticator
    _auditor: Auditor
    _router: Router

    def hello(self, asker: Requester, message: m.Hello) -> None:
        def welcome() -> None:
            reply = self._status.hello_reply(message.rid)
            removed = [REMOVED] if self._router.is_removed else []
            restored = [RESTORED] if self._replica.applied_index >= RESTORED_INDEX_MIN else []
            asker.accept_hello(attrs.evolve(reply, features=[*reply.features, *removed, *restored]))
            if NODES in message.features and not removed:
                self._router.address_book.subscribe(asker)

        self._authenticator.authenticate(asker, message.rid, message.auth, welcome)

    def ping(self, asker: Requester, message: m.Ping) -> None:
        asker.send(m.PingReply(message.rid, self._replica.applied_index))

    def who_am_i(self, asker: Requester, message: m.WhoAmI) -> None:
        who = asker.principal
        asker.send(m.WhoAmIReply(message.rid, who.name, names_of(who.permissions), list(who.queues.patterns)))

    def log_in(self, asker: Requester, message: m.LogIn) -> None:
        login = self._authenticator.create_login(asker)
        asker.send(m.LogInReply(message.rid, None if login is None else login.text))

    def list_workers(self, asker: Requester, message: m.Workers) -> None:
        self._replica.chunked_replies.reply(asker, message.rid, self._build_workers_reply(asker, message.rid))

    def _build_workers_reply(self, asker: Requester, rid: int) -> Iterator[None]:
        seen = asker.principal.queues
        lives = [
            life for life in self._leadership.leases.sessions.items() if any(queue in seen for queue in life[1].queues)
        ]
        lives.sort(key=lambda item: item[1].name)
        share = WORKERS_REPLY_BYTES // max(1, len(lives))
        ready: set[str] = set()  # types that somebody with a part of the queues may know of
        if not seen.is_unrestricted:
            look = yield from self._statistics.queue_summary.get()
            ready = {name for queue in look.rows if queue["name"] in seen for name in queue["ready_types"]}
        rows: list[bytes] = []
        size = 0
        for start in range(0, len(lives), WORKERS_PER_CHUNK):
            held = self._leadership.leases.lease_counts()
            for session, life in lives[start : start + WORKERS_PER_CHUNK]:
                if seen.find_hidden(life.queues):
                    rows.append(
                        _encode_worker(
                            session,
                            _redact_session(life, seen, ready),
                            self._count_visible_tasks(asker, session),
                            share,
                        )
                    )
                    yield
                else:
                    rows.append(_encode_worker(session, life, held.get(session, 0), share))
                    size += len(rows[-1])
                    if size > CHUNK_BYTES:
                        size = 0
                        yield
            yield
        asker.send_items(m.WorkersReply(rid, self._replica.applied_index, []), rows)

    def _count_visible_tasks(self, asker: Requester, session: bytes) -> int:
        """Of its tasks those that there are for who asks."""
        txn = self._replica.txn
        return sum([is_task_visible(txn, asker, id) for id, _fence in read_leases(txn, session)])

    def stats(self, asker: Requester, message: m.Stats) -> None:
        self._replica.chunked_replies.reply(asker, message.rid, self._build_stats_reply(asker, message.rid))

    def _build_stats_reply(self, asker: Requester, rid: int) -> Iterator[None]:
        events: list[bytes] = []
        seen = asker.principal.queues
        for counts in self._statistics.counters.pages():
            events += [cbor.dumps(row) for row in counts if str(row[0]) in seen]
            yield
        numbers = self._status.node_stats()
        if not self._router.is_serving:  # only the leader tracks leases, but every node has the replicated counts
            numbers |= {"workers": self._replica.applier.machine.session_count, "leases": numbers["tasks"]["running"]}
        if not seen.is_unrestricted:
            tasks = dict.fromkeys(numbers["tasks"], 0)
            look = yield from self._statistics.queue_summary.get()
            for queue in [queue for queue in look.rows if queue["name"] in seen]:
                for state in tasks:
                    tasks[state] += sum(queue[state].values()) if state == "pending" else queue[state]
            numbers = {"tasks": tasks, **{name: numbers[name] for name in NODE_STATS}}
        asker.send_items(m.StatsReply(rid, self._replica.applied_index, numbers | {"events": []}), events)

    def cluster_status(self, asker: Requester, message: m.ClusterStatus) -> None:
        rid, sees_all = message.rid, asker.principal.queues.is_unrestricted

        def reply(status: dict[str, Any], _index: int) -> m.Message:
            for node in () if sees_all else status["nodes"]:
                node["warnings"] = [
                    text for text in node["warnings"] or () if not text.startswith(EXPIRY_WARNING_PREFIX)
                ]
            return m.ClusterStatusReply(rid, status)

        self._status.collect_cluster_status(make_responder(asker, rid, reply))

    def change_cluster(self, asker: Requester, message: m.ChangeCluster) -> None:
        change, given, rid = message.change, message.arguments, message.rid
        respond = make_responder(asker, rid, lambda answer, _index: m.ChangeClusterReply(rid, answer))
        if change == "transfer":
            names = [given.get("from"), given.get("to")]
            if not all(name is None or isinstance(name, str) for name in names):
                raise InvalidRequest.of("arguments", given, '"from" and "to" must each be a node ID or null')

            def transfer(done: ResultCallback) -> None:
                done(self._leadership.transfer.handle_request(*names))

            if self._leadership.transfer.is_in_progress:  # then nothing is changed, and a line would wait for its end
                transfer(respond)
            else:
                self._run_audited(asker, "cluster.transfer", {"to": _truncate_name(names[1])}, transfer, respond)
        elif change == "plan":
            plan = self._leadership.membership.plan(given.get("add", []), given.get("remove", []))
            asker.send(m.ChangeClusterReply(rid, plan))
        elif change in ("replace", "add", "remove"):
            adding, node = self._leadership.membership, given.get("node")

            def begin(done: ResultCallback) -> None:
                if change == "add":
                    adding.add(node, done)
                elif change == "remove":
                    done(adding.remove(node))
                else:
                    self._leadership.node_replacement.replace(node, given.get("incarnation"), done)

            if change == "replace" and given.get("incarnation") is None:  # nothing is changed
                begin(respond)
            else:
                self._run_audited(asker, f"cluster.{change}", {"node": _truncate_name(node)}, begin, respond)
        else:
            raise Unsupported(f'this broker does not support the cluster operation "{change[:80]}"')

    def _run_audited(
        self,
        asker: Requester,
        what: str,
        facts: dict[str, Any],
        begin: Callable[[ResultCallback], None],
        respond: ResultCallback,
    ) -> None:
        """Record a cluster change in the audit log, start it, and record the error if it is rejected."""

        def done(answer: object, index: int = 0) -> None:
            if isinstance(answer, TqError):
                self._auditor.record_rejection(asker, what, facts, answer.code, lambda: respond(answer))
            else:
                respond(answer, index)

        def start() -> None:
            try:
                begin(done)
            except TqError as error:
                done(error)

        self._auditor.record(asker, what, facts, start)


def _truncate_name(name: object) -> str | None:
    return None if name is None else str(name)[: limits.NAME_CHARS_MAX]


def _redact_session(life: WorkerSession, seen: QueueScope, ready: Container[str]) -> WorkerSession:
    """Of a worker that takes tasks from other queues, too, what it is to these."""
    queues = tuple([queue for queue in life.queues if queue in seen])
    types = tuple([name for name in life.types if name in ready])
    stats = {name: value for name, value in life.stats.items() if name not in WORKER_TASK_STATS}
    return attrs.evolve(life, types=types, queues=queues, stats=stats)


def _encode_worker(session: bytes, life: WorkerSession, running: int, bytes_max: int) -> bytes:
    """As it is shown. What one of them says of itself, or how many types it runs, must
    not keep the others from being shown."""
    row: dict[str, Any] = {
        "session": session,
        "name": life.name,
        "types": [name for name in life.types if name not in FEATURES],
        "queues": list(life.queues),
        "running": running,
        "opened_ms": life.opened_wall_ms,
        "heard_ms": life.last_seen_wall_ms,
        "draining": life.is_draining,
        "info": life.info,
        "stats": life.stats,
    }
    data = cbor.dumps(row)
    if len(data) <= bytes_max:
        return data
    left_out = {name: len(row[name]) - NAMES_SHOWN for name in ("types", "queues") if len(row[name]) > NAMES_SHOWN}
    row |= {name: row[name][:NAMES_SHOWN] for name in left_out} | {"left_out": left_out}
    data = cbor.dumps(row)
    return data if len(data) <= bytes_max else cbor.dumps(row | {"info": {}, "stats": {}})
