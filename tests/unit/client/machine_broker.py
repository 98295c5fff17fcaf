"""Test support: serves requests from the real state machine on an in-memory store.

Each command is its own log entry. There are no long polls, and leases never expire.
"""

import threading
import time
from typing import Any

from tests.support.explanations import explain
from tq.errors import TqError, to_wire
from tq.model.enums import FINAL_STATES, JOB_OPERATIONS
from tq.protocol import messages as m
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.tasks import bulk_jobs
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.job_views import dry_run
from tq.statemachine.views.task_view import task_view
from tq.store.memory import MemoryStore

END_NAMES = {state.name.lower() for state in FINAL_STATES}


class MachineBroker:
    job_slice = 2
    """The number of tasks that a bulk operation processes on each poll."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.machine = StateMachine(self.store.txn)
        self._lock = threading.Lock()

    def __call__(self, request: Any) -> m.Message:
        with self._lock:
            try:
                return self._respond(request)
            except TqError as error:
                return m.ErrorReply(request.rid, to_wire(error))

    def apply(self, command: c.Command) -> Any:
        entry = encode_entry(time.time_ns() // 1_000_000, [command])
        answer = self.machine.apply(self.machine.index + 1, entry).responses[0]
        if isinstance(answer, TqError):
            raise answer
        return answer

    def _respond(self, request: Any) -> m.Message:
        rid, apply, txn = request.rid, self.apply, self.store.txn
        match request:
            case m.SubmitTask() if request.groups:
                items, groups = apply(c.SubmitGroups(request.specs, request.groups, request.by))
                return m.SubmitReply(rid, self.machine.index, items, groups)
            case m.SubmitTask():
                items = apply(c.Submit(request.specs, request.atomic))
                return m.SubmitReply(rid, self.machine.index, items)
            case m.RegisterWorker():
                apply(c.SessionOpen(request.session, request.name, request.types, request.queues))
                return m.RegisterReply(rid, self.machine.index, 30_000, 15_000, 30_000)
            case m.DeregisterWorker():
                apply(c.SessionClose(request.session))
                return m.DeregisterReply(rid, self.machine.index)
            case m.ClaimTask():
                fields, slots = (request.session, request.seq, request.queues, request.max_n), request.slots
                grants = apply(c.Claim(*fields) if slots is None else c.ClaimAhead(*fields, slots))
                return m.ClaimReply(rid, self.machine.index, grants)
            case m.TaskResult():
                items = apply(c.Report(request.session, request.items, 0))
                return m.ResultReply(rid, self.machine.index, items)
            case m.HoldUndos():
                return m.HoldUndosReply(rid)
            case m.Progress():
                return m.ProgressReply(rid)
            case m.CancelTask():
                items = apply(c.Cancel(request.ids, request.grace_ms))
                return m.CancelReply(rid, self.machine.index, items)
            case m.GetCancellation():
                return m.CancellationReply(rid, self.machine.index, False)
            case m.RetryTasks() | m.PurgeTasks():
                return self._retry_or_purge(request)
            case m.BeginJob():
                action, filter_ = JOB_OPERATIONS.index(request.verb), queries.filter_to_command(request.filter)
                fields = (request.limit, request.delay_ms, request.as_of_ms, request.by)
                job = apply(c.JobBegin(request.operation, action, filter_, *fields))
                return m.BeginJobReply(rid, self.machine.index, job)
            case m.StopJob():
                return m.StopJobReply(rid, self.machine.index, apply(c.JobStop(request.id, request.by)))
            case m.Jobs():
                for operation in queries.list_unfinished_jobs(txn):
                    apply(c.JobStep(operation, self.job_slice))
                job_rows = (
                    bulk_jobs.list_page(txn, 100, request.cursor)[0]
                    if request.id is None
                    else [bulk_jobs.find(txn, request.id)]
                )
                return m.JobsReply(rid, self.machine.index, job_rows, None)
            case m.DryRun():
                task_filter, now_ms = Filter.from_map(request.filter), queries.log_time_ms(txn)
                pages = dry_run(txn, JOB_OPERATIONS.index(request.verb), task_filter, now_ms)
                first = [task_view(txn, task, 0) for page in pages for task in page][: request.limit]
                return m.DryRunReply(rid, self.machine.index, len(first), True, first, now_ms)
            case m.Checkpoint():
                return m.CheckpointReply(rid, self.machine.index, self.apply(c.Checkpoint(request.items)))
            case m.GetTask():
                return m.GetReply(rid, self.machine.index, queries.get_task(txn, request.id, request.parts))
            case m.WaitTask():
                task = queries.get_task(txn, request.id, request.parts)
                return m.WaitReply(rid, self.machine.index, task["state"] in END_NAMES, task)
            case m.WaitTasks():
                ids = [id for id in request.ids if queries.ended_ms_of(txn, id)]
                rows = [[id, queries.get_task(txn, id, request.parts)] for id in ids]
                return m.WaitTasksReply(rid, self.machine.index, rows, False, False)
            case m.Ping():  # A client sends it if a busy machine delays a response.
                return m.PingReply(rid, self.machine.index)
            case m.ListTasks():
                tasks, cursor = queries.list_tasks(
                    txn, request.filter, request.limit, request.cursor, oldest_first=request.oldest_first
                )
                return m.ListReply(rid, self.machine.index, tasks, cursor)
            case m.ExplainTask():
                explanation, facts = explain(txn, request.id, self.machine.time_ms, Workers(txn))
                return m.ExplainReply(rid, self.machine.index, explanation, facts)
            case m.SetQueue():
                changes = [[name, value] for name, value in request.changes.items()]
                settings = apply(c.QueueSet(request.operation, request.queue, request.by, changes))
                return m.SetQueueReply(rid, self.machine.index, settings)
            case m.Queues():
                rows = [row for page in queries.queue_pages(txn, queries.log_time_ms(txn)) for _number, row in page]
                return m.QueuesReply(rid, self.machine.index, rows)
        raise AssertionError(request)

    def _retry_or_purge(self, request: m.RetryTasks | m.PurgeTasks) -> m.Message:
        is_retry = isinstance(request, m.RetryTasks)
        reply = m.RetryReply if is_retry else m.PurgeReply
        delay_ms = request.delay_ms if isinstance(request, m.RetryTasks) else 0
        if is_retry:
            kind = c.RetryAlone if request.alone else c.Retry  # type: ignore[union-attr]
            items = self.apply(kind(request.operation, request.ids, delay_ms))
        else:
            items = self.apply(c.Purge(request.operation, request.ids))
        return reply(request.rid, self.machine.index, items, None)
