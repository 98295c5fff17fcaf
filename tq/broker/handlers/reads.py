"""What is asked of the tasks and queues: answered from the open transaction, at the
applied index of the node that is asked.

Two things can be waited for first: an index that the client has seen elsewhere (``min_index``), and the word of a
majority that no other node leads (``linearizable``). WAIT_TASK waits for the end of its task besides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.authz.queue_filter import check_task, find_hidden_leases, find_hidden_tasks, is_task_visible, redact_task
from tq.broker.core.request_limits import check_range
from tq.broker.core.requester import Requester
from tq.broker.core.routing import Router
from tq.broker.handlers.schedules import CronNameIndex, show_cron
from tq.broker.leader.leases import LeaseTable
from tq.broker.replica.leader_check import ConfirmLeader
from tq.broker.replica.replica import Replica
from tq.broker.stats.queue_summary import QueueSummaryCache
from tq.errors import PayloadTooLarge
from tq.model import cbor
from tq.model.enums import FINAL_STATE_NAMES
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.statemachine.schedules import crons
from tq.statemachine.views import queries
from tq.statemachine.views.listing import list_visible_tasks
from tq.statemachine.views.task_view import view_bytes

CRONS_PER_CHUNK: Final = 50
CRONS_SCANNED_MAX: Final = 1_000
"""For a page, of those that do not exist for who asks."""


@attrs.frozen(eq=False)
class ReadHandlers:
    _replica: Replica
    _router: Router
    _confirm_leader: ConfirmLeader
    _leases: LeaseTable
    _queue_summary: QueueSummaryCache
    _cron_names: CronNameIndex = attrs.field(init=False)

    @_cron_names.default
    def _new_cron_names(self) -> CronNameIndex:
        return CronNameIndex(self._replica)

    def get_task(self, asker: Requester, message: m.GetTask) -> None:
        def reply() -> tuple[m.Message, int]:
            task = self._read_task(asker, message.id, message.parts)
            return m.GetReply(message.rid, self._replica.applied_index, task), view_bytes(task)

        self._when_readable(
            asker,
            message.rid,
            message.min_index,
            lambda: self._replica.chunked_replies.send(asker, message.rid, reply),
            linearizable=message.linearizable,
        )

    def get_states(self, asker: Requester, message: m.GetStates) -> None:
        def answer() -> None:
            txn = self._replica.txn
            hidden = find_hidden_tasks(txn, asker, message.ids)
            found = [None if place in hidden else queries.state_of(txn, id) for place, id in enumerate(message.ids)]
            asker.send(m.StatesReply(message.rid, self._replica.applied_index, found))

        check_range("ids", len(message.ids), 1, limits.BATCH_TASKS_MAX)
        self._when_readable(asker, message.rid, message.min_index, answer)

    def list_tasks(self, asker: Requester, message: m.ListTasks) -> None:
        rid, seen = message.rid, asker.principal.queues
        page = message.filter, message.limit, message.cursor
        shown_so: dict[str, Any] = {"oldest_first": message.oldest_first, "payload_bytes": message.payload_bytes}

        def reply(tasks: Iterable[dict[str, Any]], cursor: bytes | None) -> None:
            shown = [self._prepare_task(asker, task) for task in tasks]
            asker.send(m.ListReply(rid, self._replica.applied_index, shown, cursor))

        def pieces() -> Iterator[None]:
            reply(*(yield from list_visible_tasks(lambda: self._replica.txn, *page, seen, **shown_so)))

        def answer() -> None:
            if seen.is_unrestricted:
                reply(*queries.list_tasks(self._replica.txn, *page, **shown_so))
            else:
                self._replica.chunked_replies.reply(asker, rid, pieces())

        self._when_readable(asker, rid, message.min_index, answer, linearizable=message.linearizable)

    def wait_task(self, asker: Requester, message: m.WaitTask) -> None:
        id, rid = message.id, message.rid

        def reply() -> tuple[m.WaitReply, int]:
            task = self._read_task(asker, id, message.parts)
            ended = task["state"] in FINAL_STATE_NAMES
            return m.WaitReply(rid, self._replica.applied_index, ended, task), view_bytes(task)

        def ended(_in_time: bool) -> None:
            asker.on_close.pop(rid, None)
            self._replica.chunked_replies.send(asker, rid, reply)

        def look() -> None:
            now = [reply()]
            if now[0][0].ended or message.wait_ms == 0:
                self._replica.chunked_replies.send(asker, rid, lambda: now.pop() if now else reply())
            else:
                asker.on_close[rid] = self._replica.waits.wait_for_task(id, message.wait_ms, ended)

        self._replica.when_applied(asker, rid, message.min_index, look)

    def get_inputs(self, asker: Requester, message: m.GetInputs) -> None:
        txn = self._replica.txn
        strange = find_hidden_leases(txn, self._leases, asker, [(message.id, message.fence)])
        rows, cursor = (
            (None, None) if strange else queries.read_more_inputs(txn, message.id, message.fence, message.cursor)
        )
        asker.send(m.InputsReply(message.rid, self._replica.applied_index, rows, cursor))

    def get_steps(self, asker: Requester, message: m.GetSteps) -> None:
        id, rid = message.id, message.rid

        def reply() -> tuple[m.Message, int]:
            txn = self._replica.txn
            is_hidden = find_hidden_tasks(txn, asker, [id])
            rows, cursor = (None, None) if is_hidden else queries.read_steps(txn, id, message.cursor)
            size = sum([len(row) for _time_ms, row in rows or ()])
            return m.StepsReply(rid, self._replica.applied_index, rows, cursor), size

        self._replica.when_applied(
            asker, rid, message.min_index, lambda: self._replica.chunked_replies.send(asker, rid, reply)
        )

    def explain(self, asker: Requester, message: m.ExplainTask) -> None:
        def answer() -> None:
            txn = self._replica.txn
            check_task(txn, asker, message.id)
            is_seen = None if asker.principal.queues.is_unrestricted else lambda id: is_task_visible(txn, asker, id)
            why, task = queries.explain(
                txn, message.id, self._replica.log_time.now_ms(), queries.worker_coverage(txn), is_seen
            )
            asker.send(m.ExplainReply(message.rid, self._replica.applied_index, why, self._prepare_task(asker, task)))

        self._replica.when_applied(asker, message.rid, message.min_index, answer)

    def list_group_members(self, asker: Requester, message: m.GroupMembers) -> None:
        def answer() -> None:
            txn = self._replica.txn
            check_task(txn, asker, message.id)
            queries.get_task(txn, message.id, 0)  # Raises NotFound with the same message as other reads.
            found, cursor = queries.group_members(txn, message.id, message.parts, message.limit, message.cursor)
            members = [self._prepare_task(asker, member) for member in found]
            asker.send(m.GroupMembersReply(message.rid, self._replica.applied_index, members, cursor))

        self._replica.when_applied(asker, message.rid, message.min_index, answer)

    def list_queues(self, asker: Requester, message: m.Queues) -> None:
        rid, queues = message.rid, asker.principal.queues

        def pieces() -> Iterator[None]:
            look = yield from self._queue_summary.get(message.min_index)
            found = look.encoded_rows
            if not queues.is_unrestricted:
                found = [data for row, data in zip(look.rows, found, strict=True) if row["name"] in queues]
            try:
                asker.send_items(m.QueuesReply(rid, look.index, []), found)
            except PayloadTooLarge as error:
                hint = (
                    f"cannot list {len(found)} queues: they do not fit into one response. The /metrics endpoint "
                    "reports all queues"
                )
                raise PayloadTooLarge(hint, detail=error.detail) from error

        self._replica.when_applied(
            asker, rid, message.min_index, lambda: self._replica.chunked_replies.reply(asker, rid, pieces())
        )  # fmt: skip

    def list_crons(self, asker: Requester, message: m.Crons) -> None:
        rid, queues = message.rid, asker.principal.queues

        def pieces() -> Iterator[None]:
            if message.limit is not None:
                yield from self._build_crons_page(asker, message, message.limit)
                return
            rows: list[tuple[str, bytes]] = []
            txn, now_ms = self._replica.txn, self._replica.log_time.now_ms()
            for one in crons.select(txn, message.name):
                row = show_cron(txn, one, now_ms)
                if row["queue"] in queues:
                    rows.append((one.name, cbor.dumps(row)))
                    if len(rows) % CRONS_PER_CHUNK == 0:
                        yield
            asker.send_items(m.CronsReply(rid, self._replica.applied_index, []), [row for _name, row in sorted(rows)])

        self._replica.when_applied(
            asker, rid, message.min_index, lambda: self._replica.chunked_replies.reply(asker, rid, pieces())
        )

    def _build_crons_page(self, asker: Requester, message: m.Crons, limit: int) -> Iterator[None]:
        queues, now_ms = asker.principal.queues, self._replica.log_time.now_ms()
        names = yield from self._cron_names.names_after(message.after)
        rows: list[dict[str, Any]] = []
        size, last = 0, ""
        for looked, last in enumerate(names, 1):
            one = crons.find(self._replica.txn, last)
            if one is not None and parse(one.plan.task).queue in queues:
                rows.append(show_cron(self._replica.txn, one, now_ms))
                size += len(one.plan.task)
            if len(rows) == limit or looked == CRONS_SCANNED_MAX or size > limits.LIST_READ_BYTES_MAX:
                break
            if looked % CRONS_PER_CHUNK == 0:
                yield
        is_all = not names or last == names[-1]
        asker.send(m.CronsReply(message.rid, self._replica.applied_index, rows, None if is_all else last))

    # ---- what is shown -----------------------------------------------------------------------------

    def _read_task(self, asker: Requester, id: bytes, parts: int) -> dict[str, Any]:
        check_task(self._replica.txn, asker, id)
        return self._prepare_task(asker, queries.get_task(self._replica.txn, id, parts))

    def _prepare_task(self, asker: Requester, task: dict[str, Any]) -> dict[str, Any]:
        """What a running task's handler said last stands in the leader's memory; any
        other node says that it does not know."""
        if task["state"] == "running" and "members" not in task:
            task["progress_known"] = self._router.is_serving
            task["progress"] = self._leases.progress_of(task["fence"])
        return redact_task(self._replica.txn, asker, task)

    # ---- when it is shown --------------------------------------------------------------------------

    def _when_readable(
        self, asker: Requester, rid: int, min_index: int, go_on: Callable[[], object], *, linearizable: bool = False
    ) -> None:
        """Go on once ``min_index`` is applied here; with a linearizable read, once it is known that this node leads."""
        if linearizable:
            self._confirm_leader(
                asker, rid, lambda index: self._replica.when_applied(asker, rid, max(min_index, index), go_on)
            )
        else:
            self._replica.when_applied(asker, rid, min_index, go_on)
