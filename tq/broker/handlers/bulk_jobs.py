"""Bulk retry, purge and cancel by filter: begun, looked at, stopped, or only counted. The work itself is done by
the log, slice by slice (``broker/leader/services/incremental.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from typing import Any, Final

import attrs

from tq import limits
from tq.auth.permissions import Permission
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.queue_filter import redact_task
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.errors import Conflict, InvalidRequest, NotFound, TqError
from tq.model.enums import JOB_CANCEL, JOB_OPERATIONS
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.tasks import bulk_jobs
from tq.statemachine.tasks.task import unpack
from tq.statemachine.views import queries
from tq.statemachine.views.dry_run import PAGE_BYTES, dry_run
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.task_view import task_view, view_bytes
from tq.store.tables import Table
from tq.system import Clock

COMMAND_BYTES: Final = 512
"""Of a filter and what stands around it; roughly."""
PAGE_SIZE: Final = 100


@attrs.frozen(eq=False)
class JobHandlers:
    _replica: Replica
    _auditor: Auditor
    _clock: Clock

    def begin(self, asker: Requester, message: m.BeginJob) -> None:
        rid = message.rid
        command = commands.JobBegin(
            message.operation, _parse_verb(message.verb), queries.filter_to_command(message.filter), message.limit,
            message.delay_ms, message.as_of_ms, asker.principal.name or message.by or asker.peer,
        )  # fmt: skip
        self.propose_job(asker, command, lambda job, index: m.BeginJobReply(rid, index, _redact_job(asker, job)), rid)

    def propose_job(
        self,
        asker: Requester,
        command: commands.JobBegin,
        reply: Callable[[bulk_jobs.Status, int], m.Message],
        rid: int,
    ) -> None:
        """In a cluster that has nothing new yet, what older nodes can do is done as they know it: nobody loses the
        way back to their version by a retry."""
        old = commands.JobStart(command.operation, command.verb, command.filter, command.limit, command.delay_ms)
        is_old = (
            command.verb != JOB_CANCEL
            and command.as_of_ms is None
            and self._replica.machine.format < commands.JobBegin.SINCE
        )
        answer = make_responder(asker, rid, reply)

        def decided(job: Any, index: int = 0) -> None:
            """The same operation again answers as it did the first time, whoever asked then."""
            is_strange = not isinstance(job, TqError) and not _is_job_visible(asker, job)
            answer(
                Conflict(f"ID {command.operation.hex()} is already used by another bulk operation")
                if is_strange
                else job,
                index,
            )

        self._auditor.propose(asker, old if is_old else command, 1, COMMAND_BYTES, decided)

    def stop(self, asker: Requester, message: m.StopJob) -> None:
        rid = message.rid
        _check_job_visible(asker, bulk_jobs.find(self._replica.txn, message.id), message.id)
        self._auditor.propose(
            asker,
            commands.JobStop(message.id, asker.principal.name or message.by or asker.peer),
            1,
            COMMAND_BYTES,
            make_responder(asker, rid, lambda job, index: m.StopJobReply(rid, index, _redact_job(asker, job))),
        )

    def list_jobs(self, asker: Requester, message: m.Jobs) -> None:
        rid, id = message.rid, message.id

        def answer() -> None:
            if id is None:
                self._replica.chunked_replies.reply(asker, rid, pieces())
                return
            job = bulk_jobs.find(self._replica.txn, id)
            _check_job_visible(asker, job, id)
            asker.send(m.JobsReply(rid, self._replica.applied_index, [_redact_job(asker, job)], None))

        def pieces() -> Iterator[None]:
            """A page has as many as it would have if there were no others."""
            found: list[dict[str, Any]] = []
            cursor, sees_all = message.cursor, asker.principal.queues.is_unrestricted
            while True:
                page, cursor = bulk_jobs.list_page(self._replica.txn, PAGE_SIZE, cursor)
                found += [_redact_job(asker, job) for job in page if _is_job_visible(asker, job)]
                if cursor is None or (len(found) >= PAGE_SIZE and (sees_all or found[-1]["ended_ms"])):
                    break
                yield
            if cursor is not None and not sees_all:
                cursor = bulk_jobs.cursor_after(found[-1])
            asker.send(m.JobsReply(rid, self._replica.applied_index, found, cursor))

        self._replica.when_applied(asker, rid, message.min_index, answer)

    def dry_run(self, asker: Requester, message: m.DryRun) -> None:
        wanted, verb = Filter.from_map(message.filter), _parse_verb(message.verb)
        self._replica.chunked_replies.reply(asker, message.rid, self._count_matches(asker, message, verb, wanted))

    def _count_matches(self, asker: Requester, message: m.DryRun, verb: int, wanted: Filter) -> Iterator[None]:
        txn, as_of_ms = self._replica.txn, self._replica.log_time.next_cutoff_ms()
        end_ms = self._clock.monotonic_ms() + limits.DRY_RUN_MS
        first: list[bytes] = []
        count, undos, is_whole = 0, 0, True
        for page in dry_run(txn, verb, wanted, as_of_ms):
            if message.limit is not None:
                page = page[: message.limit - count]
            count += len(page)
            undos += queries.count_undos(txn, page) if message.undos and verb == JOB_CANCEL else 0
            first += [task.id for task in page[: limits.DRY_RUN_SAMPLE_TASKS - len(first)]]
            if count == message.limit:
                break
            if self._clock.monotonic_ms() >= end_ms:
                is_whole = False
                break
            yield
        rows = (yield from self._show_samples(asker, first)) if asker.principal.permissions & Permission.READ else []
        asker.send(m.DryRunReply(message.rid, self._replica.applied_index, count, is_whole, rows, as_of_ms, undos))

    def _show_samples(self, asker: Requester, ids: list[bytes]) -> Generator[None, None, list[dict[str, Any]]]:
        """Show the tasks that a dry run has matched, except those that were purged in the meantime."""
        txn, rows = self._replica.txn, []
        for id in ids:
            raw = txn.get(Table.TASKS, id)
            if raw is not None:
                task = unpack(id, raw)
                rows.append(redact_task(txn, asker, task_view(txn, task, 0)))
                if task.spec_bytes + view_bytes(rows[-1]) >= PAGE_BYTES // limits.DRY_RUN_SAMPLE_TASKS:
                    yield
        return rows


def job_to_dict(job: bulk_jobs.Status) -> dict[str, Any]:
    """Of a job that an older node began, what is known."""
    if isinstance(job, dict):
        return job
    operation, verb, done, matched, is_finished = job
    end = bulk_jobs.FINISHED if is_finished else None
    return {"operation": operation, "verb": JOB_OPERATIONS[verb], "done": done, "matched": matched, "end": end}


def job_to_array(job: bulk_jobs.Status) -> list[Any]:
    """As the replies to RETRY_TASKS and PURGE_TASKS have it."""
    if isinstance(job, dict):
        verb = JOB_OPERATIONS.index(job["verb"])
        return [job["operation"], verb, job["done"], job["matched"], job["end"] is not None]
    return job


def _parse_verb(name: str) -> int:
    if name not in JOB_OPERATIONS:
        raise InvalidRequest.of("verb", name, f"must be one of {', '.join(JOB_OPERATIONS)}")
    return JOB_OPERATIONS.index(name)


def _is_job_visible(asker: Requester, job: bulk_jobs.Status) -> bool:
    queues = asker.principal.queues
    return queues.is_unrestricted or job_to_dict(job).get("filter", {}).get("queue", "") in queues


def _redact_job(asker: Requester, job: bulk_jobs.Status) -> dict[str, Any]:
    """Without how many tasks it has looked at, where some of them are not there for who asks."""
    row = job_to_dict(job)
    return row if asker.principal.queues.is_unrestricted or "looked" not in row else row | {"looked": row["matched"]}


def _check_job_visible(asker: Requester, job: bulk_jobs.Status, id: bytes) -> None:
    if not _is_job_visible(asker, job):
        raise NotFound(f"there is no job {id.hex()}")
