"""What is asked of the node itself, mostly by operators: who works, what was counted, how the nodes are; and that
another node lead or be replaced."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from typing import Any, Final

import attrs

from tq import limits
from tq.auth.permissions import Queues, names_of
from tq.broker.authn.authentication import Authentication
from tq.broker.authn.key_expiry import ENDING
from tq.broker.authz.auditing import Auditing
from tq.broker.authz.queue_filter import is_seen_task
from tq.broker.core.deferred_replies import Decided, replying
from tq.broker.core.requester import Asker
from tq.broker.core.routing import Routing
from tq.broker.leader.leadership import Leadership
from tq.broker.leader.leases import SessionLife
from tq.broker.replica.replica import Replica
from tq.broker.stats.counters import Statistics
from tq.broker.stats.node_status import Status
from tq.errors import InvalidRequest, TqError, Unsupported
from tq.model import cbor
from tq.model.enums import FEATURES
from tq.protocol import messages as m
from tq.protocol.peer import NODES, REMOVED, RESTORED, RESTORED_INDEX_MIN
from tq.statemachine.attempts.session_state import held_by

WORKERS_PIECE: Final = 50
PIECE_BYTES: Final = 64 * limits.KIB
WORKERS_BYTES: Final = limits.FRAME_BYTES_MAX // 2
"""Of all together. Where they have more to say, each shows NAMES_SHOWN of its types and queues."""
NAMES_SHOWN: Final = 10
OF_THE_NODE: Final = (
    "node", "version", "uptime_ms", "disk_free_bytes", "disk_is_low", "clock_offset_ms", "clock", "peers", "raft",
)  # fmt: skip
"""Numbers that tell nothing of what is in its queues."""
OF_TASKS: Final = frozenset({"running", "stuck", "claimed", "completed", "failed", "stopped", "stale"})
"""In what a worker says of itself."""


@attrs.frozen(eq=False)
class OperatorRequests:
    _replica: Replica
    _leadership: Leadership
    _statistics: Statistics
    _status: Status
    _authentication: Authentication
    _auditing: Auditing
    _routing: Routing

    def hello(self, asker: Asker, message: m.Hello) -> None:
        def welcome() -> None:
            reply = self._status.hello(message.rid)
            removed = [REMOVED] if self._routing.is_removed else []
            restored = [RESTORED] if self._replica.applied_index >= RESTORED_INDEX_MIN else []
            asker.welcome(attrs.evolve(reply, features=[*reply.features, *removed, *restored]))
            if NODES in message.features and not removed:
                self._routing.roster.tell(asker)

        self._authentication.greet(asker, message.rid, message.auth, welcome)

    def ping(self, asker: Asker, message: m.Ping) -> None:
        asker.send(m.PingReply(message.rid, self._replica.applied_index))

    def who_am_i(self, asker: Asker, message: m.WhoAmI) -> None:
        who = asker.principal
        asker.send(m.WhoAmIReply(message.rid, who.name, names_of(who.permissions), list(who.queues.patterns)))

    def log_in(self, asker: Asker, message: m.LogIn) -> None:
        login = self._authentication.log_in(asker)
        asker.send(m.LogInReply(message.rid, None if login is None else login.text))

    def workers(self, asker: Asker, message: m.Workers) -> None:
        self._replica.sliced_answers.answer(asker, message.rid, self._show_workers(asker, message.rid))

    def _show_workers(self, asker: Asker, rid: int) -> Iterator[None]:
        seen = asker.principal.queues
        lives = [
            life for life in self._leadership.leases.sessions.items() if any(queue in seen for queue in life[1].queues)
        ]
        lives.sort(key=lambda item: item[1].name)
        share = WORKERS_BYTES // max(1, len(lives))
        ready: set[str] = set()  # types that somebody with a part of the queues may know of
        if not seen.are_all:
            look = yield from self._statistics.summary.look()
            ready = {name for queue in look.rows if queue["name"] in seen for name in queue["ready_types"]}
        rows: list[bytes] = []
        size = 0
        for start in range(0, len(lives), WORKERS_PIECE):
            held = self._leadership.leases.held()
            for session, life in lives[start : start + WORKERS_PIECE]:
                if seen.unseen(life.queues):
                    rows.append(_worker(session, _part(life, seen, ready), self._running(asker, session), share))
                    yield
                else:
                    rows.append(_worker(session, life, held.get(session, 0), share))
                    size += len(rows[-1])
                    if size > PIECE_BYTES:
                        size = 0
                        yield
            yield
        asker.send_items(m.WorkersReply(rid, self._replica.applied_index, []), rows)

    def _running(self, asker: Asker, session: bytes) -> int:
        """Of its tasks those that there are for who asks."""
        txn = self._replica.txn
        return sum([is_seen_task(txn, asker, id) for id, _fence in held_by(txn, session)])

    def stats(self, asker: Asker, message: m.Stats) -> None:
        self._replica.sliced_answers.answer(asker, message.rid, self._show_stats(asker, message.rid))

    def _show_stats(self, asker: Asker, rid: int) -> Iterator[None]:
        events: list[bytes] = []
        seen = asker.principal.queues
        for counts in self._statistics.counters.pages():
            events += [cbor.dumps(row) for row in counts if str(row[0]) in seen]
            yield
        numbers = self._status.numbers()
        if not self._routing.is_serving:  # only the leader tracks leases, but every node has the replicated counts
            numbers |= {"workers": self._replica.applier.machine.session_count, "leases": numbers["tasks"]["running"]}
        if not seen.are_all:
            tasks = dict.fromkeys(numbers["tasks"], 0)
            look = yield from self._statistics.summary.look()
            for queue in [queue for queue in look.rows if queue["name"] in seen]:
                for state in tasks:
                    tasks[state] += sum(queue[state].values()) if state == "pending" else queue[state]
            numbers = {"tasks": tasks, **{name: numbers[name] for name in OF_THE_NODE}}
        asker.send_items(m.StatsReply(rid, self._replica.applied_index, numbers | {"events": []}), events)

    def cluster_status(self, asker: Asker, message: m.ClusterStatus) -> None:
        rid, sees_all = message.rid, asker.principal.queues.are_all

        def reply(status: dict[str, Any], _index: int) -> m.Message:
            for node in () if sees_all else status["nodes"]:
                node["warnings"] = [text for text in node["warnings"] or () if not text.startswith(ENDING)]
            return m.ClusterStatusReply(rid, status)

        self._status.gather(replying(asker, rid, reply))

    def change_cluster(self, asker: Asker, message: m.ChangeCluster) -> None:
        change, given, rid = message.change, message.arguments, message.rid
        respond = replying(asker, rid, lambda answer, _index: m.ChangeClusterReply(rid, answer))
        if change == "transfer":
            names = [given.get("from"), given.get("to")]
            if not all(name is None or isinstance(name, str) for name in names):
                raise InvalidRequest.of("arguments", given, '"from" and "to" must each be a node ID or null')

            def transfer(done: Decided) -> None:
                done(self._leadership.hand_over.ask(*names))

            if self._leadership.hand_over.is_under_way:  # then nothing is changed, and a line would wait for its end
                transfer(respond)
            else:
                self._audit(asker, "cluster.transfer", {"to": _short(names[1])}, transfer, respond)
        elif change == "plan":
            plan = self._leadership.adding.plan(given.get("add", []), given.get("remove", []))
            asker.send(m.ChangeClusterReply(rid, plan))
        elif change in ("replace", "add", "remove"):
            adding, node = self._leadership.adding, given.get("node")

            def begin(done: Decided) -> None:
                if change == "add":
                    adding.add(node, done)
                elif change == "remove":
                    done(adding.remove(node))
                else:
                    self._leadership.replacing.ask(node, given.get("incarnation"), done)

            if change == "replace" and given.get("incarnation") is None:  # nothing is changed
                begin(respond)
            else:
                self._audit(asker, f"cluster.{change}", {"node": _short(node)}, begin, respond)
        else:
            raise Unsupported(f'this broker does not support the cluster operation "{change[:80]}"')

    def _audit(
        self, asker: Asker, what: str, facts: dict[str, Any], begin: Callable[[Decided], None], respond: Decided
    ) -> None:
        """Record a cluster change in the audit log, start it, and record the error if it is rejected."""

        def done(answer: object, index: int = 0) -> None:
            if isinstance(answer, TqError):
                self._auditing.amend(asker, what, facts, answer.code, lambda: respond(answer))
            else:
                respond(answer, index)

        def start() -> None:
            try:
                begin(done)
            except TqError as error:
                done(error)

        self._auditing.note(asker, what, facts, start)


def _short(name: object) -> str | None:
    return None if name is None else str(name)[: limits.NAME_CHARS_MAX]


def _part(life: SessionLife, seen: Queues, ready: Container[str]) -> SessionLife:
    """Of a worker that takes tasks from other queues, too, what it is to these."""
    queues = tuple([queue for queue in life.queues if queue in seen])
    types = tuple([name for name in life.types if name in ready])
    stats = {name: value for name, value in life.stats.items() if name not in OF_TASKS}
    return attrs.evolve(life, types=types, queues=queues, stats=stats)


def _worker(session: bytes, life: SessionLife, running: int, bytes_max: int) -> bytes:
    """As it is shown. What one of them says of itself, or how many types it runs, must
    not keep the others from being shown."""
    row: dict[str, Any] = {
        "session": session,
        "name": life.name,
        "types": [name for name in life.types if name not in FEATURES],
        "queues": list(life.queues),
        "running": running,
        "opened_ms": life.opened_wall_ms,
        "heard_ms": life.seen_wall_ms,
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
