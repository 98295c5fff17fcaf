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
from tq.broker.authz.queue_filter import check_task, held_elsewhere, hidden_tasks, is_seen_task, without_strangers
from tq.broker.core.request_limits import bounded
from tq.broker.core.requester import Asker
from tq.broker.core.routing import Routing
from tq.broker.handlers.schedules import CronNames, show_cron
from tq.broker.leader.leases import Leases
from tq.broker.replica.leader_check import Confirm
from tq.broker.replica.replica import Replica
from tq.broker.stats.queue_summary import Summary
from tq.errors import PayloadTooLarge
from tq.model import cbor
from tq.model.enums import END_NAMES
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.statemachine.schedules import crons
from tq.statemachine.views import queries
from tq.statemachine.views.listing import list_seen
from tq.statemachine.views.task_view import shown_bytes

CRONS_PIECE: Final = 50
CRONS_LOOKED: Final = 1_000
"""For a page, of those that do not exist for who asks."""


@attrs.frozen(eq=False)
class Reads:
    _replica: Replica
    _routing: Routing
    _confirm: Confirm
    _leases: Leases
    _summary: Summary
    _cron_names: CronNames = attrs.field(init=False)

    @_cron_names.default
    def _new_cron_names(self) -> CronNames:
        return CronNames(self._replica)

    def get(self, asker: Asker, message: m.GetTask) -> None:
        def reply() -> tuple[m.Message, int]:
            task = self._task(asker, message.id, message.parts)
            return m.GetReply(message.rid, self._replica.applied_index, task), shown_bytes(task)

        self._at(
            asker,
            message.rid,
            message.min_index,
            lambda: self._replica.sliced_answers.send(asker, message.rid, reply),
            linearizable=message.linearizable,
        )

    def states(self, asker: Asker, message: m.GetStates) -> None:
        def answer() -> None:
            txn = self._replica.txn
            hidden = hidden_tasks(txn, asker, message.ids)
            found = [None if place in hidden else queries.state_of(txn, id) for place, id in enumerate(message.ids)]
            asker.send(m.StatesReply(message.rid, self._replica.applied_index, found))

        bounded("ids", len(message.ids), 1, limits.BATCH_TASKS_MAX)
        self._at(asker, message.rid, message.min_index, answer)

    def list(self, asker: Asker, message: m.ListTasks) -> None:
        rid, seen = message.rid, asker.principal.queues
        page = message.filter, message.limit, message.cursor
        shown_so: dict[str, Any] = {"oldest_first": message.oldest_first, "payload_bytes": message.payload_bytes}

        def reply(tasks: Iterable[dict[str, Any]], cursor: bytes | None) -> None:
            shown = [self._shown(asker, task) for task in tasks]
            asker.send(m.ListReply(rid, self._replica.applied_index, shown, cursor))

        def pieces() -> Iterator[None]:
            reply(*(yield from list_seen(lambda: self._replica.txn, *page, seen, **shown_so)))

        def answer() -> None:
            if seen.are_all:
                reply(*queries.list_tasks(self._replica.txn, *page, **shown_so))
            else:
                self._replica.sliced_answers.answer(asker, rid, pieces())

        self._at(asker, rid, message.min_index, answer, linearizable=message.linearizable)

    def wait(self, asker: Asker, message: m.WaitTask) -> None:
        id, rid = message.id, message.rid

        def reply() -> tuple[m.WaitReply, int]:
            task = self._task(asker, id, message.parts)
            ended = task["state"] in END_NAMES
            return m.WaitReply(rid, self._replica.applied_index, ended, task), shown_bytes(task)

        def ended(_in_time: bool) -> None:
            asker.on_close.pop(rid, None)
            self._replica.sliced_answers.send(asker, rid, reply)

        def look() -> None:
            now = [reply()]
            if now[0][0].ended or message.wait_ms == 0:
                self._replica.sliced_answers.send(asker, rid, lambda: now.pop() if now else reply())
            else:
                asker.on_close[rid] = self._replica.waits.for_end(id, message.wait_ms, ended)

        self._replica.once_applied(asker, rid, message.min_index, look)

    def inputs(self, asker: Asker, message: m.GetInputs) -> None:
        txn = self._replica.txn
        strange = held_elsewhere(txn, self._leases, asker, [(message.id, message.fence)])
        rows, cursor = (None, None) if strange else queries.more_inputs(txn, message.id, message.fence, message.cursor)
        asker.send(m.InputsReply(message.rid, self._replica.applied_index, rows, cursor))

    def steps(self, asker: Asker, message: m.GetSteps) -> None:
        id, rid = message.id, message.rid

        def reply() -> tuple[m.Message, int]:
            txn = self._replica.txn
            is_hidden = hidden_tasks(txn, asker, [id])
            rows, cursor = (None, None) if is_hidden else queries.steps(txn, id, message.cursor)
            size = sum([len(row) for _time_ms, row in rows or ()])
            return m.StepsReply(rid, self._replica.applied_index, rows, cursor), size

        self._replica.once_applied(
            asker, rid, message.min_index, lambda: self._replica.sliced_answers.send(asker, rid, reply)
        )

    def explain(self, asker: Asker, message: m.ExplainTask) -> None:
        def answer() -> None:
            txn = self._replica.txn
            check_task(txn, asker, message.id)
            is_seen = None if asker.principal.queues.are_all else lambda id: is_seen_task(txn, asker, id)
            why, task = queries.explain(txn, message.id, self._replica.log_time.now_ms(), queries.worked(txn), is_seen)
            asker.send(m.ExplainReply(message.rid, self._replica.applied_index, why, self._shown(asker, task)))

        self._replica.once_applied(asker, message.rid, message.min_index, answer)

    def group_members(self, asker: Asker, message: m.GroupMembers) -> None:
        def answer() -> None:
            txn = self._replica.txn
            check_task(txn, asker, message.id)
            queries.get_task(txn, message.id, 0)  # Raises NotFound with the same message as other reads.
            found, cursor = queries.group_members(txn, message.id, message.parts, message.limit, message.cursor)
            members = [self._shown(asker, member) for member in found]
            asker.send(m.GroupMembersReply(message.rid, self._replica.applied_index, members, cursor))

        self._replica.once_applied(asker, message.rid, message.min_index, answer)

    def queues(self, asker: Asker, message: m.Queues) -> None:
        rid, queues = message.rid, asker.principal.queues

        def pieces() -> Iterator[None]:
            look = yield from self._summary.look(message.min_index)
            found = look.data
            if not queues.are_all:
                found = [data for row, data in zip(look.rows, found, strict=True) if row["name"] in queues]
            try:
                asker.send_items(m.QueuesReply(rid, look.index, []), found)
            except PayloadTooLarge as error:
                hint = (
                    f"cannot list {len(found)} queues: they do not fit into one response. The /metrics endpoint "
                    "reports all queues"
                )
                raise PayloadTooLarge(hint, detail=error.detail) from error

        self._replica.once_applied(
            asker, rid, message.min_index, lambda: self._replica.sliced_answers.answer(asker, rid, pieces())
        )  # fmt: skip

    def crons(self, asker: Asker, message: m.Crons) -> None:
        rid, queues = message.rid, asker.principal.queues

        def pieces() -> Iterator[None]:
            if message.limit is not None:
                yield from self._page_of_crons(asker, message, message.limit)
                return
            rows: list[tuple[str, bytes]] = []
            txn, now_ms = self._replica.txn, self._replica.log_time.now_ms()
            for one in crons.named(txn, message.name):
                row = show_cron(txn, one, now_ms)
                if row["queue"] in queues:
                    rows.append((one.name, cbor.dumps(row)))
                    if len(rows) % CRONS_PIECE == 0:
                        yield
            asker.send_items(m.CronsReply(rid, self._replica.applied_index, []), [row for _name, row in sorted(rows)])

        self._replica.once_applied(
            asker, rid, message.min_index, lambda: self._replica.sliced_answers.answer(asker, rid, pieces())
        )

    def _page_of_crons(self, asker: Asker, message: m.Crons, limit: int) -> Iterator[None]:
        queues, now_ms = asker.principal.queues, self._replica.log_time.now_ms()
        names = yield from self._cron_names.behind(message.after)
        rows: list[dict[str, Any]] = []
        size, last = 0, ""
        for looked, last in enumerate(names, 1):
            one = crons.find(self._replica.txn, last)
            if one is not None and parse(one.plan.task).queue in queues:
                rows.append(show_cron(self._replica.txn, one, now_ms))
                size += len(one.plan.task)
            if len(rows) == limit or looked == CRONS_LOOKED or size > limits.LIST_READ_BYTES_MAX:
                break
            if looked % CRONS_PIECE == 0:
                yield
        is_all = not names or last == names[-1]
        asker.send(m.CronsReply(message.rid, self._replica.applied_index, rows, None if is_all else last))

    # ---- what is shown -----------------------------------------------------------------------------

    def _task(self, asker: Asker, id: bytes, parts: int) -> dict[str, Any]:
        check_task(self._replica.txn, asker, id)
        return self._shown(asker, queries.get_task(self._replica.txn, id, parts))

    def _shown(self, asker: Asker, task: dict[str, Any]) -> dict[str, Any]:
        """What a running task's handler said last stands in the leader's memory; any
        other node says that it does not know."""
        if task["state"] == "running" and "members" not in task:
            task["progress_known"] = self._routing.is_serving
            task["progress"] = self._leases.progress_of(task["fence"])
        return without_strangers(self._replica.txn, asker, task)

    # ---- when it is shown --------------------------------------------------------------------------

    def _at(
        self, asker: Asker, rid: int, min_index: int, go_on: Callable[[], object], *, linearizable: bool = False
    ) -> None:
        """Go on once ``min_index`` is applied here; with a linearizable read, once it is known that this node leads."""
        if linearizable:
            self._confirm(
                asker, rid, lambda index: self._replica.once_applied(asker, rid, max(min_index, index), go_on)
            )
        else:
            self._replica.once_applied(asker, rid, min_index, go_on)
