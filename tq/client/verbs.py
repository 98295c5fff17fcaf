"""The verbs of a client: what each asks for, and makes of the answer. Names, defaults and words are here, once.

``blocking.py`` and ``asynchronous.py`` give each of them to users under its name, with these arguments; ``steps.py``
says what a verb is. A class with a verb ``list`` needs another name for the type: ``ListOf``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Unpack

import attrs

from tq import limits
from tq.client import celery_tasks, records, streams
from tq.client.core import Subscription
from tq.client.cron_verbs import CronVerbs
from tq.client.filters import Filters, filter_of
from tq.client.group_verbs import GroupVerbs
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.job_verbs import JobVerbs
from tq.client.key_verbs import KeyVerbs
from tq.client.loops import WAIT, tell
from tq.client.models import (
    BackupPart,
    Changed,
    Explanation,
    FailureGroup,
    History,
    Page,
    QueueInfo,
    TaskInfo,
    WorkerInfo,
)
from tq.client.note_verbs import NoteVerbs
from tq.client.promise_verbs import PromiseVerbs
from tq.client.queue_verbs import QueueVerbs
from tq.client.step_verbs import StepVerbs
from tq.client.steps import Ask, Listen, Pause, Verb, bind, expect
from tq.client.streams import StreamPage
from tq.client.values import duration_ms, flag, items, text, texts, whole
from tq.errors import (
    BrokerUnavailable,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    ProtocolError,
    Unsupported,
    WaitTimeout,
)
from tq.protocol import messages as m
from tq.spec import JSON
from tq.words import END_NAMES

PARTS_ALL = 7
PARTS_END = 6  # result and history
RESULT = 2
TRANSFER_POLL_MS = 50
TRANSFER_MS = 5_000  # some elections
LIST_SPARE_MS = 5_000  # of the time for a page, left for its last request
ListOf = list


class Verbs(StepVerbs, GroupVerbs, PromiseVerbs, QueueVerbs, JobVerbs, CronVerbs, KeyVerbs, NoteVerbs):
    stops_loop: Callable[[], bool] = staticmethod(lambda: False)
    """Whether an event loop stands still while the caller waits."""

    # ---- one task ----------------------------------------------------------------------------------

    def get(
        self,
        id: TaskId,
        *,
        parts: int = PARTS_ALL,
        min_index: int = 0,
        linearizable: bool = False,
        timeout: float | None = None,
    ) -> Verb[TaskInfo]:
        """The task as it is now.

        Args:
            parts: sum of 1 payload, 2 result, 4 history.
            min_index: see at least this index (what this client saw before it sees in any case).
            linearizable: the node makes sure that it leads before it answers.

        Raises:
            NotFound: unknown; ``detail["purged"]`` where it once was.
        """
        raw = to_bytes("id", id)
        parts = whole("parts", parts, 0, PARTS_ALL)
        flag("linearizable", linearizable)
        reply = yield from self.ask(
            lambda rid: m.GetTask(rid, raw, parts, self.seen(min_index), linearizable), m.GetReply, timeout
        )
        info = records.task_info(reply.task, reply.index)
        return (yield from self._with_result_of_celery(info, timeout)) if info.celery and parts & RESULT else info

    def _with_result_of_celery(self, info: TaskInfo, timeout: float | None) -> Verb[TaskInfo]:
        """In place of that in tq, which is always empty."""
        assert info.celery is not None
        try:
            _index, (note,) = yield from self.notes([celery_tasks.RESULT_KEY + info.celery.id], timeout=timeout)
        except (InvalidRequest, PermissionDenied, Unsupported):  # of an odd id, a key of some queues, an old broker
            note = None
        celery, result = celery_tasks.with_state(info.celery, note)
        return attrs.evolve(info, celery=celery, result=result, result_content_type=None if result is None else JSON)

    def states(self, ids: Sequence[TaskId], *, timeout: float | None = None) -> Verb[ListOf[str | None]]:
        """The state of each task or group, in order; None: there is no such one. A request for each thousand."""
        found: ListOf[str | None] = []
        for part in _parts(_raw_ids(ids)):
            make = bind(part, lambda rid, part: m.GetStates(rid, part, self.seen()))
            try:
                found += (yield from self.ask(make, m.StatesReply, timeout)).states
            except Unsupported:  # the broker knows only the question for one
                for id in part:
                    try:
                        found.append((yield from self.get(id, parts=0, timeout=timeout)).state)
                    except NotFound:
                        found.append(None)
        return found

    def wait(self, id: TaskId, timeout: float | None = None, *, min_index: int = 0) -> Verb[TaskInfo]:
        """The task when it has ended, however it ended. timeout None: wait without end.

        Raises:
            WaitTimeout: it has not ended in time; it goes on.
            NotFound: unknown, or purged meanwhile.
        """
        raw = to_bytes("id", id)
        end_ms = None if timeout is None else self.deadline_ms(timeout)
        looks = timeout != 0 and self.stops_loop()  # first, whether there is anything to wait for
        while True:
            left_ms = limits.WAIT_MS_MAX if end_ms is None else max(0, end_ms - self.clock.monotonic_ms())
            wait_ms = 0 if looks else min(left_ms, limits.WAIT_MS_MAX)
            deadline_ms = self.clock.monotonic_ms() + wait_ms + self.timeout_ms
            if end_ms is not None and timeout:
                deadline_ms = min(deadline_ms, end_ms)

            def make(rid: int, wait_ms: int = wait_ms, raw: bytes = raw) -> m.Message:
                return m.WaitTask(rid, raw, wait_ms, PARTS_END, self.seen(min_index))

            try:
                reply = expect((yield Ask(make, deadline_ms)), m.WaitReply)
            except BrokerUnavailable as error:
                if end_ms is not None and self.clock.monotonic_ms() >= end_ms and self.core.is_on_its_way:
                    raise WaitTimeout(f"task {to_text(raw)} has not ended within {timeout:g} s; it goes on") from error
                raise
            info = records.task_info(reply.task, reply.index)
            if info.replaced_by is not None:  # who waits for a task waits for the one that took its place
                raw = to_bytes("id", info.replaced_by)
                continue
            if reply.ended or info.ended:
                return info
            if looks:
                tell(WAIT)
                looks = False
            if end_ms is not None and self.clock.monotonic_ms() >= end_ms:
                raise WaitTimeout(
                    f"task {info.id} has not ended within {timeout:g} s: it is {info.state} and goes on",
                    detail={"state": info.state},
                )

    def cancel(
        self, id: TaskId, *, grace: float | None = None, wait: float | None = None, timeout: float | None = None
    ) -> Verb[str]:
        """Cancel a task; of an ended one nothing changes. Returns its state: an end, or ``cancelling``.

        Args:
            grace: seconds a running handler has to stop before its fence is revoked (10).
            wait: wait so many seconds for the end and return it.

        Raises:
            NotFound: the brokers do not know the task, so nothing was cancelled. A task in an outbox will still run.
            WaitTimeout: ``wait`` is over.
        """
        changes = yield from self.cancel_many([id], grace=grace, timeout=timeout)
        error = changes[0].error
        if isinstance(error, NotFound) and not error.detail.get("purged"):
            raise NotFound(
                f"{error.message}. Nothing was cancelled: if the task is still in an outbox, it will run unless you "
                "cancel it again after the relay has delivered it",
                detail=error.detail,
            )
        state = _one(changes)
        if wait is None or state in END_NAMES:
            return state
        return (yield from self.wait(id, wait)).state

    def cancel_many(
        self, ids: Sequence[TaskId], *, grace: float | None = None, timeout: float | None = None
    ) -> Verb[ListOf[Changed]]:
        """Cancel many: state or error of each, in order."""
        grace_ms = limits.CANCEL_GRACE_MS_DEFAULT if grace is None else duration_ms("grace", grace)
        found: ListOf[Changed] = []
        for part in _parts(_raw_ids(ids)):
            reply = yield from self.ask(
                bind(part, lambda rid, ids: m.CancelTask(rid, ids, grace_ms)), m.CancelReply, timeout
            )
            for key, item in zip(part, reply.items, strict=True):
                changed = Changed.of(key, item)
                # Still running after a cancel: the handler was told, the cancel is not over.
                found.append(attrs.evolve(changed, state="cancelling") if changed.state == "running" else changed)
        return found

    def retry(self, id: TaskId, *, delay: float = 0, alone: bool = False, timeout: float | None = None) -> Verb[str]:
        """Run a dead, cancelled, expired or skipped task again, attempts from 0. Returns its new state.

        What was skipped because of it comes back with it, unless ``alone``.

        Raises:
            NotFound: unknown. InvalidState: it is live, or completed.
        """
        return _one((yield from self.retry_many([id], delay=delay, alone=alone, timeout=timeout)))

    def retry_many(
        self, ids: Sequence[TaskId], *, delay: float = 0, alone: bool = False, timeout: float | None = None
    ) -> Verb[ListOf[Changed]]:
        """Retry many: state or error of each, in order."""
        delay_ms = duration_ms("delay", delay)
        return (
            yield from self._change(
                ids,
                lambda rid, operation, part: m.RetryTasks(rid, operation, part, None, None, delay_ms, alone),
                timeout,
            )
        )

    def purge(self, id: TaskId, *, timeout: float | None = None) -> Verb[str]:
        """Forget an ended task, all but its id. Returns the state it ended in.

        Raises:
            NotFound: unknown. InvalidState: it is live; cancel it first.
        """
        return _one((yield from self.purge_many([id], timeout=timeout)))

    def purge_many(self, ids: Sequence[TaskId], *, timeout: float | None = None) -> Verb[ListOf[Changed]]:
        """Forget many: their last state or error of each, in order."""
        return (yield from self._change(ids, lambda rid, op, part: m.PurgeTasks(rid, op, part), timeout))

    def _change(
        self, ids: Sequence[TaskId], request: Callable[[int, bytes, ListOf[bytes]], m.Message], timeout: float | None
    ) -> Verb[ListOf[Changed]]:
        found: ListOf[Changed] = []
        for part in _parts(_raw_ids(ids)):
            operation = self.new_id()
            reply = yield Ask(bind((operation, part), lambda rid, args: request(rid, *args)), self.deadline_ms(timeout))
            items = expect_bulk(reply).items
            if items is None:
                raise ProtocolError("a change by ids was answered as a job")
            found.extend(Changed.of(key, item) for key, item in zip(part, items, strict=True))
        return found

    def streamed(
        self, id: TaskId, after: StreamPage | None = None, *, timeout: float | None = None
    ) -> Verb[StreamPage]:
        """The parts that a task hands out by ``current().stream``. The first call begins to listen, and returns at
        once; the others wait some seconds for a part. Nothing is stored: parts may be lost.

        Args:
            after: what the call before has returned, until its ``end`` says that the task has ended.

        Raises:
            NotFound: unknown, or purged meanwhile.
        """
        return streams.next_page(self, id, after, timeout)

    def explain(self, id: TaskId, *, timeout: float | None = None) -> Verb[Explanation]:
        """Why the task is where it is. Raises NotFound."""
        raw = to_bytes("id", id)
        reply = yield from self.ask(lambda rid: m.ExplainTask(rid, raw, self.seen()), m.ExplainReply, timeout)
        return records.explanation(reply.why, reply.facts)

    # ---- many tasks --------------------------------------------------------------------------------

    def list(
        self,
        *,
        limit: int = 100,
        cursor: bytes | None = None,
        oldest_first: bool = False,
        arguments: bool = False,
        min_index: int = 0,
        linearizable: bool = False,
        timeout: float | None = None,
        **filter: Unpack[Filters],
    ) -> Verb[Page]:
        """One page of the tasks that meet a filter (see ``Filters``), without payloads; give ``cursor`` back for the
        next. arguments: with the first arguments of each, unless the broker is too old for that.

        The order is by id, that is by the time of submission; by the time of the end if only ended tasks are asked for.
        The newest come first unless ``oldest_first``. A page that has fewer than ``limit`` tasks and a cursor took as
        long as it may (``timeout``). A task that meets the filter all the while and keeps its place in the order is
        seen once on the way through all pages; what changes meanwhile may be seen or not.
        """
        asked = filter_of(self.clock, filter)
        limit = whole("limit", limit, 1, limits.LIST_TASKS_MAX)
        end_ms = self.deadline_ms(timeout)
        tasks: list[TaskInfo] = []
        payload_bytes = limits.LIST_PAYLOAD_BYTES_MAX if flag("arguments", arguments) else 0
        while True:  # a broker looks at a bounded number of tasks for one reply
            page = limit - len(tasks), cursor, self.seen(min_index), linearizable, oldest_first, payload_bytes
            make = bind(page, lambda rid, page: m.ListTasks(rid, asked, *page))
            try:
                reply = expect((yield Ask(make, end_ms)), m.ListReply)
            except Unsupported:
                if not payload_bytes:
                    raise
                payload_bytes = 0
                continue
            tasks += [records.task_info(row, reply.index) for row in reply.tasks]
            cursor = reply.cursor
            is_late = self.clock.monotonic_ms() + LIST_SPARE_MS >= end_ms
            if cursor is None or len(tasks) >= limit or is_late:
                return Page(tasks, cursor, reply.index)

    # ---- looking -----------------------------------------------------------------------------------

    def listen(self, subscription: Subscription) -> Verb[None]:
        yield Listen(subscription, self.deadline_ms(None))

    def queues(self, *, min_index: int = 0, timeout: float | None = None) -> Verb[ListOf[QueueInfo]]:
        """All queues that have tasks or settings: how many tasks stand where, and what was decided."""
        reply = yield from self.ask(lambda rid: m.Queues(rid, self.seen(min_index)), m.QueuesReply, timeout)
        return [records.queue_info(row) for row in reply.queues]

    def workers(self, *, timeout: float | None = None) -> Verb[ListOf[WorkerInfo]]:
        """The worker sessions that are open."""
        reply = yield from self.ask(m.Workers, m.WorkersReply, timeout)
        return [records.worker_info(row) for row in reply.workers]

    def drain_worker(self, worker: str, *, timeout: float | None = None) -> Verb[ListOf[str]]:
        """Ask a worker, by its name or session, to finish what it runs and end. It is told with its next
        heartbeat, within seconds. Returns its sessions.

        Raises:
            NotFound: no such worker is connected.
        """
        name = text("worker", worker)
        reply = yield from self.ask(lambda rid: m.DrainWorker(rid, name), m.DrainWorkerReply, timeout)
        if not reply.sessions:
            raise NotFound(f"no worker {name} is connected")
        return [to_text(session) for session in reply.sessions]

    def stats(self, *, timeout: float | None = None) -> Verb[dict[str, Any]]:
        """Counters and gauges of the broker that is asked."""
        return (yield from self.ask(m.Stats, m.StatsReply, timeout)).stats

    def failures(self, *, timeout: float | None = None) -> Verb[ListOf[FailureGroup]]:
        """What failed alike, the most dead tasks first. Retry or purge a group with ``retry_where(queue=…, type=…,
        error=…, place=…)``."""
        try:
            reply = yield from self.ask(lambda rid: m.Failures(rid, True), m.FailuresReply, timeout)
        except Unsupported:  # brokers before 0.4.0 do not count compensated tasks
            reply = yield from self.ask(m.Failures, m.FailuresReply, timeout)
        return [records.failure_group(row) for row in reply.failures]

    def history(self, *, day: bool = False, queue: str | None = None, timeout: float | None = None) -> Verb[History]:
        """How many tasks came, were completed and failed in the last hour, or day: of the cluster, or of one of its
        busiest queues."""
        reply = yield from self.ask(lambda rid: m.History(rid, day, queue), m.HistoryReply, timeout)
        return records.history(reply.history)

    def cluster_status(self, *, timeout: float | None = None) -> Verb[dict[str, Any]]:
        """Who leads, how far each node is, and how many more may be lost, as the broker that is asked sees it.

        The keys are those of ``tq cluster-status --output json``: of each node among others its ``standing`` (it votes,
        joins, is a spare, or leaves) and its ``copy``, while it does not have all yet."""
        return (yield from self.ask(m.ClusterStatus, m.ClusterStatusReply, timeout)).status

    def transfer_leadership(self, to: str | None = None, *, timeout: float | None = None) -> Verb[str]:
        """Let another node lead: this one, or that which has most. Returns the id of who leads then.

        Raises:
            InvalidRequest: there is no such node, or it cannot lead now; the message says why.
            BrokerUnavailable: nobody took over; the old one leads on.
        """
        if to is not None:
            text("to", to)
        before = (yield from self.cluster_status(timeout=timeout))["cluster"]["leader"]
        arguments = {"from": before, "to": to}
        reply = yield from self.ask(
            lambda rid: m.ChangeCluster(rid, "transfer", arguments), m.ChangeClusterReply, timeout
        )
        end_ms = self.clock.monotonic_ms() + TRANSFER_MS
        while True:
            leader = (yield from self.cluster_status(timeout=timeout))["cluster"]["leader"]
            if leader is not None and (leader != before or leader == to):
                return str(leader)
            if self.clock.monotonic_ms() >= end_ms:
                named = reply.answer["to"] or "the other node"
                raise BrokerUnavailable(f"{named} did not take over within {TRANSFER_MS} ms; see tq cluster-status")
            yield Pause(TRANSFER_POLL_MS)

    def replace_node(
        self, node: str, incarnation: bytes | None, *, timeout: float | None = None
    ) -> Verb[dict[str, Any]]:
        """Have the cluster admit another data directory for a node that lost its own; it must not run.
        None: ask only whether that could be done now. See docs/backup.md. Returns {} then, else
        cluster, index and members, for the directory.

        Raises:
            InvalidRequest: it cannot be done now; the message says why.
        """
        arguments = {"node": text("node", node), "incarnation": incarnation}
        return (yield from self._change_cluster("replace", arguments, timeout))

    def add_node(self, node: str, *, timeout: float | None = None) -> Verb[None]:
        """Add a new node, whose broker runs and waits for it. It follows then, and gets a vote when it has kept up and
        the number of votes stays odd.

        Raises:
            InvalidRequest: it cannot be done now; the message says why.
            Backpressure: the change before is not decided yet; try again.
        """
        yield from self._change_cluster("add", {"node": text("node", node)}, timeout)

    def remove_node(self, node: str, *, timeout: float | None = None) -> Verb[None]:
        """Have a node leave the cluster, after its successor votes if there is one. That is begun when this returns,
        and done when ``plan_nodes`` does not name it any more; then stop its broker. Raises as ``add_node``."""
        yield from self._change_cluster("remove", {"node": text("node", node)}, timeout)

    def plan_nodes(
        self, *, add: Sequence[str] = (), remove: Sequence[str] = (), timeout: float | None = None
    ) -> Verb[dict[str, Any]]:
        """What would come of adding and removing these nodes; nothing is done. Returns the ``members`` and the
        ``voters`` of now, and in ``steps`` who votes after each step to come.

        Raises:
            InvalidRequest: it cannot be done now; the message says why.
        """
        arguments = {"add": texts("add", add), "remove": texts("remove", remove)}
        return (yield from self._change_cluster("plan", arguments, timeout))

    def _change_cluster(self, change: str, arguments: dict[str, Any], timeout: float | None) -> Verb[dict[str, Any]]:
        reply = yield from self.ask(lambda rid: m.ChangeCluster(rid, change, arguments), m.ChangeClusterReply, timeout)
        return reply.answer

    def read_backup(
        self, backup: bytes | None = None, offset: int = 0, *, min_index: int = 0, timeout: float | None = None
    ) -> Verb[BackupPart]:
        """A part of a backup, for ``tq backup``; None begins one. Ask for the next with its id, of the same broker.

        Raises:
            NotFound: that broker has it no more; begin another.
        """
        id, offset, index = (
            (None if backup is None else to_bytes("backup", backup)),
            whole("offset", offset),
            self.seen(min_index),
        )
        try:
            reply = yield from self.ask(
                lambda rid: m.Backup(rid, id, offset, index, id is None), m.BackupReply, timeout
            )  # fmt: skip
        except Unsupported:  # a broker of 0.2.0 does not name them
            reply = yield from self.ask(lambda rid: m.Backup(rid, id, offset, index), m.BackupReply, timeout)
        return BackupPart(reply.backup, reply.index, reply.size, reply.digest, reply.data, reply.members or ())


class Pages:
    """All tasks of a filter, page by page, at most ``limit``."""

    def __init__(self, verbs: Verbs, limit: int | None, filter: Filters, *, oldest_first: bool = False) -> None:
        self._verbs = verbs
        self._is_oldest_first = oldest_first
        self._left = _limit(limit, 0)
        self._filter = filter
        self._cursor: bytes | None = None
        self._is_first = True

    @property
    def goes_on(self) -> bool:
        return (self._is_first or self._cursor is not None) and (self._left is None or self._left > 0)

    def take(self) -> Verb[list[TaskInfo]]:
        count = limits.LIST_TASKS_MAX if self._left is None else min(self._left, limits.LIST_TASKS_MAX)
        page = yield from self._verbs.list(
            limit=count, cursor=self._cursor, oldest_first=self._is_oldest_first, **self._filter
        )
        self._is_first = False
        self._cursor = page.cursor
        if self._left is not None:
            self._left -= len(page.tasks)
        return page.tasks


def expect_bulk(reply: Any) -> Any:
    """A reply to RETRY or PURGE: ``items`` by id, or ``job``."""
    if not hasattr(reply, "job"):
        raise ProtocolError(f"the broker sent an unexpected answer ({type(reply).__name__}) to a retry or purge")
    return reply


def _one(changes: list[Changed]) -> str:
    """The state of the one that was changed, or its error."""
    change = changes[0]
    if change.error is not None:
        raise change.error
    return change.state or "unknown"


def _limit(limit: int | None, least: int = 1) -> int | None:
    return None if limit is None else whole("limit", limit, least)


def _raw_ids(ids: Sequence[TaskId]) -> list[bytes]:
    return [to_bytes("id", key) for key in items("ids", ids, "a list of ids")]


def _parts(raws: list[bytes]) -> list[list[bytes]]:
    return [raws[at : at + limits.BATCH_TASKS_MAX] for at in range(0, len(raws), limits.BATCH_TASKS_MAX)]
