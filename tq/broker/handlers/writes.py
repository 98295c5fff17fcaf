"""What clients write: tasks, the ends of tasks, the settings of queues. Each
becomes one command, and the log answers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.authz import queue_filter, scoped_ids, secret_scan
from tq.broker.authz.auditing import Auditor
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.histogram import Histogram
from tq.broker.core.request_limits import check_batch_bytes, check_range, check_value_count, text_bytes
from tq.broker.core.requester import Requester
from tq.broker.handlers.bulk_jobs import JobHandlers, job_to_array
from tq.broker.leader.leadership import Leadership
from tq.broker.replica.replica import Replica
from tq.errors import Conflict, DiskFull, InvalidRequest, NotDone, PayloadTooLarge, TqError, to_wire
from tq.model import task_spec
from tq.model.enums import JOB_PURGE, JOB_RETRY, SubmitOutcome
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.views import queries
from tq.system import Clock

GROUP_BYTES: Final = 64
"""Of a group in a command, less its members; roughly."""
ROW_BYTES: Final = 9
"""Of the number of one, at most."""


NO_REJECTIONS: Final[Mapping[int, TqError]] = {}
_OUTCOMES: Final[Mapping[type[TqError], SubmitOutcome]] = {
    PayloadTooLarge: SubmitOutcome.TOO_LARGE,
    Conflict: SubmitOutcome.CONFLICT,
}


@attrs.frozen(eq=False)
class WriteHandlers:
    _replica: Replica
    _leadership: Leadership
    _auditor: Auditor
    _jobs: JobHandlers
    _clock: Clock
    _submit_latency: Histogram  # seconds, of submissions

    def submit_restricted(self, asker: Requester, message: m.SubmitTask) -> None:
        """Submit for an API key that is bound to queues."""
        txn = self._replica.txn
        groups = message.groups or []
        queue_filter.check_groups(txn, asker, groups)
        hidden = queue_filter.find_hidden_specs(txn, asker, message.specs, [group[0] for group in groups])
        taken = scoped_ids.find_conflicting_specs(txn, asker, message.specs, self._replica.log_time.now_ms())
        self.submit(asker, message, taken | hidden, scoped_ids.make_submit_filter(txn, asker, message.specs))

    def submit(
        self,
        asker: Requester,
        message: m.SubmitTask,
        refused: Mapping[int, TqError] = NO_REJECTIONS,
        shown: Callable[[Any], Any] | None = None,
    ) -> None:
        """refused: what is not to be done, by place. shown: what is said of the answer; None: all of it."""
        specs = message.specs
        groups = message.groups
        check_range("specs", len(specs), 0 if groups else 1, limits.BATCH_TASKS_MAX)
        size = sum(map(len, specs))
        check_batch_bytes("specs", size, "tasks")
        check_value_count("specs", specs, size)
        self._check_disk()
        rid = message.rid
        if size > limits.PAYLOAD_BYTES_MAX:
            refused = {**_find_oversized(specs), **refused}
        leaks = secret_scan.check_specs(specs)
        if refused or leaks:
            self._submit_with_rejections(asker, message, {**leaks, **refused}, shown)
            return
        began_s = self._clock.monotonic_s()

        def reply(answer: Any, index: int) -> m.Message:
            self._submit_latency.observe(self._clock.monotonic_s() - began_s)
            found = answer if groups else [answer]
            return m.SubmitReply(rid, index, *(found if shown is None else map(shown, found)))

        if groups:
            command = commands.SubmitGroups(specs, groups, message.by)
            size += sum([GROUP_BYTES + limits.ID_BYTES * (len(group[3]) + len(group[4])) for group in groups])
            self._leadership.propose(command, max(1, len(specs) + len(groups)), size, make_responder(asker, rid, reply))
            return
        self._leadership.propose(
            commands.Submit(specs, message.atomic), len(specs), size, make_responder(asker, rid, reply)
        )
        if self._leadership.claims:
            self._notify_claims(specs)

    def _submit_with_rejections(
        self,
        asker: Requester,
        message: m.SubmitTask,
        refused: Mapping[int, TqError],
        shown: Callable[[Any], Any] | None,
    ) -> None:
        """What the log would refuse need not be written and sent to all nodes
        first. The others of a batch are submitted."""
        specs, groups = message.specs, message.groups
        is_atomic = message.atomic or bool(groups)
        if not is_atomic and not asker.principal.queues.is_unrestricted:
            refused = {**refused, **scoped_ids.find_orphans(self._replica.txn, asker, specs, refused)}
        rest = [] if is_atomic else [raw for place, raw in enumerate(specs) if place not in refused]
        not_done = NotDone("this item was not submitted because another item in the same atomic batch was rejected")
        innocent = [int(SubmitOutcome.NOT_DONE), None, None, to_wire(not_done)]

        def reply(answers: Any, index: int) -> m.Message:
            others = iter(answers if shown is None else shown(answers))
            items = [
                _rejected_item(refused[place]) if place in refused else next(others, innocent)
                for place in range(len(specs))
            ]
            return m.SubmitReply(message.rid, index, items, [innocent] * len(groups) if groups else None)

        if rest:
            decided = make_responder(asker, message.rid, reply)
            self._leadership.propose(commands.Submit(rest, False), len(rest), sum(map(len, rest)), decided)
        else:
            asker.send(reply([], self._replica.applied_index))

    def run_again(self, asker: Requester, message: m.RunAgain) -> None:
        rid, rows = message.rid, message.rows
        queue_filter.check_task(self._replica.txn, asker, message.task)
        queue_filter.check_new_id(asker, message.id)
        if scoped_ids.is_hidden_id(self._replica.txn, asker, message.id):
            raise scoped_ids.name_conflict()
        self._check_disk()
        self._leadership.propose(
            commands.RunAgain(message.id, message.task, rows),
            min(1 + len(rows), limits.ENTRY_OPERATIONS_MAX),
            2 * limits.ID_BYTES + ROW_BYTES * len(rows),
            make_responder(asker, rid, lambda state, index: m.RunAgainReply(rid, index, state)),
        )

    def cancel(self, asker: Requester, message: m.CancelTask) -> None:
        rid = message.rid
        check_range("ids", len(message.ids), 1, limits.BATCH_TASKS_MAX)
        check_range("grace_ms", message.grace_ms, 0, limits.DAY_MS)
        ids, hidden = self._split_hidden(asker, message.ids)
        self._leadership.propose(
            commands.Cancel(ids, message.grace_ms),
            len(ids),
            len(ids) * limits.ID_BYTES,
            make_responder(
                asker, rid, lambda items, index: m.CancelReply(rid, index, self._redact_results(asker, items, hidden))
            ),
        )

    def retry(self, asker: Requester, message: m.RetryTasks) -> None:
        operation, delay_ms = queue_filter.scope_operation_id(asker, message.operation), message.delay_ms
        if message.alone and message.ids is None:
            raise InvalidRequest.of("alone", True, "can be used only with task IDs, not with a filter")
        by_ids = commands.RetryAlone if message.alone else commands.Retry
        self._propose_by_ids_or_filter(
            asker, message, m.RetryReply, lambda ids: by_ids(operation, ids, delay_ms), JOB_RETRY, delay_ms
        )

    def purge(self, asker: Requester, message: m.PurgeTasks) -> None:
        operation = queue_filter.scope_operation_id(asker, message.operation)
        self._propose_by_ids_or_filter(
            asker, message, m.PurgeReply, lambda ids: commands.Purge(operation, ids), JOB_PURGE
        )

    def set_queue(self, asker: Requester, message: m.SetQueue) -> None:
        rid = message.rid
        changes: list[list[object]] = [[name, message.changes[name]] for name in sorted(message.changes)]
        by = asker.principal.name or message.by
        self._auditor.propose(
            asker,
            commands.QueueSet(queue_filter.scope_operation_id(asker, message.operation), message.queue, by, changes),
            1,
            64 + text_bytes([message.queue, by]) + sum([_change_bytes(*change) for change in changes]),
            make_responder(asker, rid, lambda settings, index: m.SetQueueReply(rid, index, settings)),
        )

    def _check_disk(self) -> None:
        """Raises DiskFull: what is new is refused."""
        if self._leadership.is_disk_full():
            raise DiskFull(
                "cannot accept submissions: free disk space on the leader, or on a majority of the nodes, is below "
                "limits.disk_free_min_bytes. Workers keep running. Free some space, or delete finished tasks with "
                "`tq purge`",
                retry_after=5,
            )

    def _split_hidden(self, asker: Requester, ids: list[bytes]) -> tuple[list[bytes], dict[int, Any]]:
        """Those of the tasks that exist for who asks, and by place what the others are answered."""
        hidden = queue_filter.find_hidden_tasks(self._replica.txn, asker, ids)
        answers = {place: [None, to_wire(error)] for place, error in hidden.items()}
        return [id for place, id in enumerate(ids) if place not in hidden] if hidden else ids, answers

    def _redact_results(self, asker: Requester, items: list[Any], hidden: dict[int, Any]) -> list[Any]:
        return queue_filter.merge_hidden(queue_filter.redact_errors(self._replica.txn, asker, items), hidden)

    def _notify_claims(self, specs: list[bytes]) -> None:
        """Parked claims may be fed by these tasks."""
        try:
            first = task_spec.parse(specs[0])
        except TqError:
            return  # it is refused by the log, as it would be without claims
        if not first.delay_ms and first.not_before_ms is None and not first.depends_on:
            self._leadership.claims.expect_tasks(first.queue, first.type, len(specs))

    def _propose_by_ids_or_filter(
        self,
        asker: Requester,
        message: m.RetryTasks | m.PurgeTasks,
        reply: Callable[[int, int, Any, Any], m.Message],
        by_ids: Callable[[list[bytes]], commands.Command],
        verb: int,
        delay_ms: int = 0,
    ) -> None:
        """Tasks that are named are done in one entry, and the reply says what became of each; those of a filter
        are a job, and the reply is its status."""
        rid, ids, filter_ = message.rid, message.ids, message.filter
        if ids is not None and filter_ is None:
            check_range("ids", len(ids), 1, limits.BATCH_TASKS_MAX)
            ids, hidden = self._split_hidden(asker, ids)
            self._auditor.propose(
                asker,
                by_ids(ids),
                len(ids),
                len(ids) * limits.ID_BYTES,
                make_responder(
                    asker, rid, lambda items, index: reply(rid, index, self._redact_results(asker, items, hidden), None)
                ),
            )
        elif filter_ is not None and ids is None:
            command = commands.JobBegin(
                message.operation, verb, queries.filter_to_command(filter_), message.limit, delay_ms, None, asker.principal.name or asker.peer
            )  # fmt: skip
            self._jobs.propose_job(asker, command, lambda job, index: reply(rid, index, None, job_to_array(job)), rid)
        else:
            given = "neither" if ids is None else "both"
            raise InvalidRequest.of("filter", given, "pass exactly one of ids and filter")


def _rejected_item(error: TqError) -> list[Any]:
    outcome = _OUTCOMES.get(type(error), SubmitOutcome.INVALID)
    return [int(outcome), None, None, to_wire(error)]


def _find_oversized(specs: list[bytes]) -> dict[int, TqError]:
    """Those whose payload is, by place; there can be one at most in what goes into one request."""
    refused: dict[int, TqError] = {}
    for place, raw in enumerate(specs):
        if len(raw) > limits.PAYLOAD_BYTES_MAX:
            try:
                task_spec.parse(raw)
            except PayloadTooLarge as error:
                refused[place] = error
            except TqError:
                continue  # the log says what is wrong
    return refused


def _change_bytes(name: object, value: object) -> int:
    """At most, of one setting in a command."""
    return 64 + len(str(name).encode()) + (len(value.encode()) if isinstance(value, str) else 0)
