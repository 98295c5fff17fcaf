"""What the test's clients and handlers saw, and whether the contract was kept: judged when a simulated cluster closes.

The checkers are those of our own simulation (``tq/sim/checkers``): no accepted task is lost, none is
invented, each fence has one run, the recorded end is one that was reported, reads do not go back, and
the log makes the same state on all nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

import attrs

from tq.client.core import Call, RequestFactory
from tq.client.models import state_name
from tq.errors import InvalidRequest, NotFound, PayloadTooLarge, Unsupported
from tq.model.enums import (
    COMPLETE,
    CRON_HEADER,
    FAIL,
    FOLLOW,
    RUN_AGAIN_HEADER,
    STEP_HEADER,
    SUBMIT_OUTCOMES,
    WAIT,
    Outcome,
)
from tq.model.task_spec import Spec, encode, parse
from tq.protocol import messages as m
from tq.protocol.outcomes import AttemptOutcome
from tq.sim.checkers import history_records
from tq.sim.checkers.history import check
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.attempts.outcomes import MISMATCHED

CLIENT = "client"
BROKER_SUBMITTED_HEADERS = {CRON_HEADER, STEP_HEADER, RUN_AGAIN_HEADER}
OUTCOME_NAMES = {int(outcome): outcome.name.lower() for outcome in Outcome}
OPERATION_NAMES = {m.CancelTask: "cancel", m.RetryTasks: "retry", m.PurgeTasks: "purge"}
REPORT_RESULTS = ("applied", "already")


@attrs.define
class PendingRequest:
    """A request under way."""

    message: m.Message
    start: int


class HistoryRecorder:
    """
    Args:
        now_ms: the virtual time.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.records = history_records.History()
        self._now_ms = now_ms
        self._ticks = 0
        self._broker_submitted: set[bytes] = set()  # runs of schedules
        self._groups: set[bytes] = set()
        self._bulk_changes: list[tuple[str, int, int]] = []  # changes of any number of tasks: verb, start, end
        self._queue_settings: set[tuple[str, str]] = set()  # queues, and settings that they have had
        self._successors: dict[str, str] = {}  # of debounced tasks
        self._promises: set[str] = set()  # no worker runs them, so there is nothing to judge
        self._has_linked_tasks = False  # a task was left to another one, or waited for it

    def next_timestamp(self) -> int:
        """In ns; no two moments are alike."""
        self._ticks += 1
        return self._now_ms() * 1_000_000 + self._ticks

    # ---- requests ---------------------------------------------------------------------------------------------

    def begin_request(self, make: RequestFactory) -> PendingRequest:
        return PendingRequest(make(1), self.next_timestamp())

    def record_response(self, call: Call) -> None:
        """It is over: answered, refused, or given up."""
        asked = call.waiter
        if not isinstance(asked, PendingRequest):
            return
        reply = call.reply
        end = None if reply is None else self.next_timestamp()  # without one it may be done later
        index = getattr(reply, "index", None)
        if index and end is not None:
            self.records.seen.append(history_records.Seen(CLIENT, asked.start, end, index))
        match asked.message:
            case m.SubmitTask(specs=raws, groups=groups):
                self._groups.update([group[0] for group in groups or []])
                self._record_submit(asked, raws, reply, end)
            case m.GetTask(id=id, min_index=min_index) | m.WaitTask(id=id, min_index=min_index):
                if isinstance(reply, m.GetReply | m.WaitReply) and end is not None and id not in self._groups:
                    task = reply.task
                    fence = task["fence"] or 0
                    read = history_records.Read(
                        CLIENT, asked.start, end, min_index, reply.index, id.hex(), task["state"], fence
                    )
                    self.records.reads.append(read)
            case m.SetQueue(queue=queue, changes=changes):
                self._queue_settings.update([(queue, name) for name in changes])
            case m.CancelTask() | m.RetryTasks() | m.PurgeTasks() | m.BeginJob():
                self._record_change(asked, call, end)
            case m.TaskResult(items=items):
                answers = reply.items if isinstance(reply, m.ResultReply) else [None] * len(items)
                for item, answer in zip(items, answers, strict=True):
                    said = None if answer is None else "stale" if isinstance(answer, list) else REPORT_RESULTS[answer]
                    self._record_report(asked.start, end, item, said)

    def _record_submit(self, asked: PendingRequest, raws: list[bytes], reply: Any, end: int | None) -> None:
        items = reply.items if isinstance(reply, m.SubmitReply) else [None] * len(raws)
        index = getattr(reply, "index", None)
        for raw, item in zip(raws, items, strict=True):
            try:
                spec = parse(raw)
            except (InvalidRequest, PayloadTooLarge, Unsupported):
                continue  # refused by the broker, too
            if spec.promise:
                self._promises.add(spec.id.hex())
            answer, holder = ("created", None) if item == 0 else (None, None)
            if isinstance(item, list):
                answer = SUBMIT_OUTCOMES[item[0]]
                holder = item[2].hex() if item[2] else None
            self.records.submits.append(_submit_record(asked.start, end, index, raw, spec, answer, holder))

    def _record_change(self, asked: PendingRequest, call: Call, end: int | None) -> None:
        message: Any = asked.message
        verb = OPERATION_NAMES.get(type(message)) or message.verb
        items = getattr(call.reply, "items", None)
        if isinstance(message, m.BeginJob) or message.ids is None or not self._groups.isdisjoint(message.ids):
            # By a filter, or of a group: any task may be meant.
            self._bulk_changes.append((verb, asked.start, (self._now_ms() + 1) * 1_000_000))  # a job counts in ms
            return
        for at, id in enumerate(message.ids):
            state, error = (None, None) if items is None else items[at]
            code = None if error is None else error[0]
            name = None if state is None or code else state_name(state)  # who is refused has changed nothing
            index = getattr(call.reply, "index", None)
            self.records.changes.append(
                history_records.Change(verb, CLIENT, asked.start, end, id.hex(), index, name, code)
            )

    def _record_change_for_all(self, verb: str, start: int, end: float = inf) -> None:
        """Of what was submitted by then; handlers may have done so meanwhile."""
        known = dict.fromkeys(submit.id for submit in self.records.submits if submit.start < end)
        self.records.changes += [history_records.Change(verb, CLIENT, start, None, id) for id in known]

    def _record_report(self, start: int, end: int | None, item: list[Any], answer: str | None) -> None:
        id, fence, outcome, body = item
        self._has_linked_tasks |= outcome in (FOLLOW, WAIT)
        text = (
            bytes(body[1]).hex()
            if outcome == COMPLETE
            else history_records.IN_VAIN
            if outcome == WAIT and not body[2]
            else None
        )
        report = history_records.Report(CLIENT, start, end, None, id.hex(), fence, OUTCOME_NAMES[outcome], text, answer)
        self.records.reports.append(report)

    # ---- handlers ---------------------------------------------------------------------------------------------

    def record_start(self, worker: str, job: RunningAttempt) -> None:
        context = job.context
        if not context.headers.keys().isdisjoint(BROKER_SUBMITTED_HEADERS) and job.id not in self._broker_submitted:
            self._broker_submitted.add(job.id)
            self._record_broker_submit(job)
        grant = history_records.Grant(
            worker, None, self.next_timestamp(), None, job.id.hex(), job.fence, context.attempt, context.crashes, True
        )
        self.records.grants.append(grant)

    def _record_broker_submit(self, job: RunningAttempt) -> None:
        """By the cluster, some time before it ran: a run of a schedule, an undo, or one that runs again."""
        spec = Spec(job.id, job.context.type, job.payload, job.context.queue)
        submit = _submit_record(self.next_timestamp(), self.next_timestamp(), None, encode(spec), spec, "created", None)
        self.records.submits.append(attrs.evolve(submit, timed=True, expires=True, deadline=True))
        self.records.changes.append(
            history_records.Change("cancel", CLIENT, self.next_timestamp(), None, job.id.hex())
        )  # by its next run

    def record_outcome(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        if said[0] == MISMATCHED:  # a failure in the end, if no other worker comes
            said = (FAIL, said[1])
        if said[0] in OUTCOME_NAMES:
            self._record_report(self.next_timestamp(), None, [job.id, job.fence, said[0], said[1]], None)

    def record_sent(self, out: list[m.Message]) -> None:
        """By a worker: an attempt may have come further than those before it, and be counted anew."""
        for message in out:
            if isinstance(message, m.TaskResult):
                self._has_linked_tasks |= any(item[2] in (FOLLOW, WAIT) for item in message.items)
            if isinstance(message, m.Remember):
                for id, fence, number, _row, _undo, is_further in message.items:
                    if is_further:
                        row = (id.hex(), fence, number, "", True, None, None)
                        self.records.memories.append(
                            history_records.Memory(CLIENT, self.next_timestamp(), None, None, *row)
                        )

    # ---- the end ----------------------------------------------------------------------------------------------

    def find_violations(self, txn: ReadTxn, tombstone_keep_ms: int) -> list[str]:
        """What is wrong with what was seen, given how it ended. What is older than
        a tombstone may have been forgotten."""
        forgets_before = (self._now_ms() - tombstone_keep_ms) * 1_000_000
        history = self.records
        for change in self._bulk_changes:
            self._record_change_for_all(*change)
        if self._has_linked_tasks:  # these end with it, and are retried with it
            self._record_change_for_all("cancel", 0)
            if any(change.verb == "retry" and change.error is None for change in history.changes):
                self._record_change_for_all("retry", 0)
        gone = set(self._promises)
        bodies = {(report.id, report.fence): report.body for report in history.reports if report.outcome == "complete"}
        for id, start in {submit.id: submit.start for submit in history.submits if submit.id not in gone}.items():
            try:
                task = queries.get_task(txn, bytes.fromhex(id), queries.PART_RESULT | queries.PART_HISTORY)
            except NotFound as missing:
                if missing.detail.get("purged") or start < forgets_before:
                    gone.add(id)
                continue
            history.finals.append(_final_record(id, task, bodies))
            if task["replaced_by"] is not None:
                self._successors[id] = task["replaced_by"].hex()
        kept = attrs.evolve(history)
        for name in ("submits", "grants", "reports", "reads", "changes"):
            setattr(kept, name, [record for record in getattr(history, name) if record.id not in gone])
        kept.submits = [self._effective_submit(submit) for submit in kept.submits]
        return [str(breach) for breach in check(kept, drained=False)]

    def _effective_submit(self, submit: history_records.Submit) -> history_records.Submit:
        """With what its queue has added, and after those that took the place of others."""
        return attrs.evolve(
            submit,
            expires=submit.expires or (submit.queue, "expires_in_ms") in self._queue_settings,
            timed=submit.timed or (submit.queue, "wait_max_ms") in self._queue_settings,
            after=[(self._final_successor(parent), on) for parent, on in submit.after],
        )

    def _final_successor(self, id: str) -> str:
        while id in self._successors:
            id = self._successors[id]
        return id


def _submit_record(
    start: int, end: int | None, index: int | None, raw: bytes, spec: Spec, answer: str | None, holder: str | None
) -> history_records.Submit:
    has_limits = spec.order_key or spec.concurrency_key or spec.fair_key or spec.rate_key
    is_timed = bool(
        spec.delay_ms
        or spec.not_before_ms
        or spec.expires_in_ms
        or spec.unique
        or spec.debounce
        or spec.depends_on
        or has_limits
    )
    return history_records.Submit(
        CLIENT, start, end, index, spec.id.hex(), raw.hex(), spec.type, spec.queue, spec.priority, is_timed, answer,
        holder, spec.delay_ms, bool(spec.expires_in_ms), bool(spec.deadline_ms),
        after=[(parent.hex(), on) for parent, on in spec.depends_on],
    )  # fmt: skip


def _final_record(id: str, task: dict[str, Any], bodies: dict[tuple[str, int], str | None]) -> history_records.Final:
    rows = [row for row in task["history"] if row["fence"] and row["outcome"] != "stale"]
    body = bodies.get((id, task["fence"])) if task["result"] is None else bytes(task["result"]).hex()
    if task["state"] != "completed":
        body = None
    return history_records.Final(
        id, task["state"], task["fence"] or 0, task["attempt"], task["crashes"], task["reason"], body,
        tuple(row["fence"] for row in rows), tuple(row["outcome"] for row in rows), task["history_dropped"],
    )  # fmt: skip
