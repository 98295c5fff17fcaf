"""The client method that erases an owner's tasks, promises and schedules.

An erasure has no state of its own, so it can be repeated after any interruption. It works in rounds, because stopping a
task creates compensations and hooks. It succeeds only when the leader finds nothing in any queue.

A bulk purge alone would delete the only record of a refund that has expired, or that has failed in a ``finally`` block.
It would also delete a failed refund's dependencies, without which the refund cannot be retried. The erasure therefore
examines the tasks first, and purges by ID if it must keep any.
"""

from __future__ import annotations  # noqa: TID253 - `lazy_frozen` reads the annotations at import.

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import attrs

from tq import limits
from tq.client.effects import Operation, Pause
from tq.client.filters import check_owner
from tq.client.ids import to_text
from tq.client.models import Changed, Explanation, Page, TaskInfo
from tq.client.operations.bulk_jobs import BulkOperations
from tq.client.operations.outbox_search import OWNER_SEARCHES
from tq.client.operations.schedules import ScheduleOperations
from tq.client.validation import duration_ms
from tq.errors import InvalidRequest, InvalidState, NotFound, TqError, WaitTimeout
from tq.model.enums import NO_FAILURE
from tq.model.owners import SHARED_TAG, is_cleanup, owner_of
from tq.protocol import messages as m
from tq.util.lazy_attrs import lazy_frozen
from tq.util.running_task import CURRENT_CONTEXT
from tq.util.units import Seconds
from tq.util.user_keys import KeyValue

POLL_MS_MIN: Final = 100
POLL_MS_MAX: Final = 3_000
DESCRIBED_MAX: Final = 10
_HARMLESS_REASONS: Final = frozenset(reason.name.lower() for reason in NO_FAILURE)

ADVICE: Final = {
    "hidden": "The owner has tasks or schedules outside this API key's queues. Use a key for all of its queues.",
    "failed_cleanup": "A cleanup has failed. Follow the advice of `tq explain ID`. If you do the cleanup's work "
    "yourself, run `tq purge ID`.",
    "shared": "Another owner shares this task. When it has finished and its result was read, run `tq purge ID`.",
    "unfinished": "The task or its cleanup has not finished. `tq explain ID` shows what it is waiting for.",
    "outbox": "The task is still in the outbox, and would run later. Commit its transaction, and run a relay, such "
    "as a worker with `--outbox`.",
    "outbox_backlog": "A relay has reported outbox rows from before the erasure, which may be the owner's. Wait until "
    "they are sent, or let `tq erase OWNER --outbox DATABASE` examine them.",
    "needed": "Another task or a hook still needs this task, or it was submitted during the erasure.",
    "declared": "An app declares this schedule, so it was only paused. Remove it from the code.",
}
"""What an operator can do about each cause for which something remains."""


@lazy_frozen
class Erasure:
    """The result of ``Client.erase``. The counts do not include earlier, interrupted calls.

    Attributes:
        owner: The owner's name.
        cancelled: How many unfinished tasks and open promises were cancelled, without their cancelled children.
        purged: How many tasks and promises were deleted.
        schedules: How many schedules were removed.
    """

    owner: str
    cancelled: int = 0
    purged: int = 0
    schedules: int = 0


class ErasureOperations(BulkOperations, ScheduleOperations):
    """The client method for erasure. The subclass ``Operations`` provides the annotated methods."""

    cancel_many: Callable[..., Operation[Sequence[Changed]]]
    purge_many: Callable[..., Operation[Sequence[Changed]]]
    explain: Callable[..., Operation[Explanation]]
    list: Callable[..., Operation[Page]]

    def erase(self, owner: KeyValue, *, timeout: Seconds = 120) -> Operation[Erasure]:
        """Cancel an owner's tasks and promises, wait for their cleanups, and delete them with the owner's schedules.

        The call returns only if no task, promise or schedule of the owner is left. It keeps failed cleanups, and tasks
        that another owner shares. You can repeat it. The brokers' journals and your backups still hold the data.
        It also waits for the owner's tasks in a Django project's outbox, or else for all rows that a relay reports.

        Args:
            owner: The owner, as in the task option ``owner``.
            timeout: Seconds to wait for tasks to stop and for cleanups to finish. Defaults to 120.

        Returns:
            The numbers of cancelled and purged tasks, and of removed schedules.

        Raises:
            InvalidState: Something remains that needs your decision. ``detail["remaining"]`` has a dictionary for each
                task or schedule, with the keys ``kind``, ``id``, ``type``, ``state`` and ``cause``.
            WaitTimeout: Something remains after ``timeout``, such as a running cleanup. It has the same ``detail``.
            PermissionDenied: The API key lacks the ``operator`` role, or the owner has work outside the key's queues.
            Unsupported: The cluster does not use log format 15 yet, or a worker runs tq 0.15.0 or earlier.
            InvalidRequest: The owner is invalid, or owns the calling task.

        Example:
            ```python
            print(client.erase("customer-42").purged)
            ```
        """
        eraser = _Eraser(self, check_owner(owner))
        end_ms = self.clock.monotonic_ms() + duration_ms("timeout", timeout)
        context = CURRENT_CONTEXT.get(None)
        if context is not None and owner_of(context.inherited_tags) == eraser.result.owner:
            raise InvalidRequest(
                f"cannot erase {eraser.result.owner!r} in one of that owner's tasks, because the erasure would cancel "
                "the task or wait for it. Declare the task with `owner=None`."
            )
        return eraser.run(end_ms)


class _Eraser:
    """One call of ``erase``."""

    def __init__(self, operations: ErasureOperations, owner: str) -> None:
        self.result = Erasure(owner)
        self._operations = operations
        self._owner = owner
        self._started_ms = operations.clock.monotonic_ms()
        self._reads_outbox = False
        self._is_restricted = False  # Whether the API key is restricted to some queues.
        self._cancelled: set[str] = set()  # A cancellation is audited, so it is not repeated for the tasks it spares.
        self._cleaned_up: set[tuple[str, int]] = set()  # By ID and fencing token, which a retry changes.
        self._blockers: dict[str, str] = {}  # The task that has prevented each purge by ID.

    def run(self, end_ms: int) -> Operation[Erasure]:
        self._is_restricted = (yield from self._check(is_start=True)).is_restricted
        pause_ms, is_first, is_last = POLL_MS_MIN, True, False
        while True:
            unsent = self._list_unsent()  # This comes first, because a row is deleted only after its task was created.
            schedules = yield from self._remove_schedules()
            tasks = yield from self._list_tasks()
            if not (tasks or schedules or unsent):
                reply = yield from self._check_hidden(tasks, {}, schedules)
                if reply.is_erased:
                    return self.result
                unsent = [_describe("outbox", "", "", "unsent", "outbox_backlog")] * reply.has_backlog
            causes = yield from self._find_causes(tasks)
            kept = _add_needed(causes, tasks, self._blockers)
            is_waiting = "unfinished" in causes.values()
            if not (is_waiting or unsent) and len(kept) == len(tasks) and (tasks or schedules):
                raise self._build_error(InvalidState, tasks, causes, schedules)
            if is_last:
                raise self._build_error(WaitTimeout, tasks, causes, schedules + unsent)
            is_last = not is_first and self._operations.clock.monotonic_ms() >= end_ms
            is_first = False
            if targets := [task for task in tasks if _must_cancel(task) and task.id not in self._cancelled]:
                self._cancelled.update(task.id for task in targets)
                yield from self._cancel(targets)
                if not is_last:
                    continue
            purged = self.result.purged
            if len(kept) < len(tasks) and (is_last or not is_waiting):
                if self._is_restricted:  # A hidden cleanup may need these tasks.
                    yield from self._check_hidden(tasks, causes, schedules)
                yield from self._purge(tasks, kept)
            if self.result.purged == purged:
                yield Pause(max(0, min(pause_ms, end_ms - self._operations.clock.monotonic_ms())))
                pause_ms = min(pause_ms * 2, POLL_MS_MAX)

    def _check(self, *, is_start: bool = False) -> Operation[m.CheckErasureReply]:
        """Ask the leader what is left in any queue. It rejects an erasure that could miss a task or lose a cleanup."""
        elapsed_ms = None if self._reads_outbox else self._operations.clock.monotonic_ms() - self._started_ms
        return self._operations.request(
            lambda rid: m.CheckErasure(rid, self._owner, is_start, elapsed_ms), m.CheckErasureReply, None
        )

    def _check_hidden(
        self, tasks: list[TaskInfo], causes: Mapping[str, str], schedules: list[dict[str, str]]
    ) -> Operation[m.CheckErasureReply]:
        """Like ``_check``, but fail with what remains if the erasure has created work that its API key cannot see."""
        if (reply := (yield from self._check())).has_hidden:
            hidden = _describe("hidden", "", "", "", "hidden")
            raise self._build_error(InvalidState, tasks, causes, [*schedules, hidden])
        return reply

    def _cancel(self, tasks: list[TaskInfo]) -> Operation[None]:
        """Cancel with a filter, because only that spares cleanups. A restricted API key must name each queue."""
        for queue in dict.fromkeys(task.queue if self._is_restricted else None for task in tasks):
            job = yield from self._operations.cancel_where(owner=self._owner, queue=queue)
            self.result = attrs.evolve(self.result, cancelled=self.result.cancelled + job.done)
            self._check_not_stopped(job.stopped_by)

    def _check_not_stopped(self, stopped_by: str | None) -> None:
        if stopped_by is not None:
            raise InvalidState(f"the erasure of {self._owner!r} was stopped by {stopped_by}. Repeat it to continue")

    def _remove_schedules(self) -> Operation[list[dict[str, str]]]:
        """Remove the owner's schedules, and describe those that a worker would create again."""
        remaining = []
        for schedule in (yield from self._operations.crons()):
            if owner_of(schedule.task.tags) != self._owner:
                continue
            with suppress(NotFound):  # Another erasure has removed it.
                if schedule.by_hand or not schedule.workers:
                    yield from self._operations.remove_cron(schedule.name)
                    self.result = attrs.evolve(self.result, schedules=self.result.schedules + 1)
                    continue
                if schedule.paused is None:
                    yield from self._operations.pause_cron(schedule.name, "its owner is being erased")
                remaining.append(_describe("schedule", schedule.name, schedule.type, "paused", "declared"))
        return remaining

    def _list_unsent(self) -> list[dict[str, str]]:
        found = [specs for search in OWNER_SEARCHES if (specs := search(self._owner)) is not None]
        self._reads_outbox = bool(found)
        return [_describe("task", to_text(spec.id), spec.type, "unsent", "outbox") for specs in found for spec in specs]

    def _list_tasks(self) -> Operation[list[TaskInfo]]:
        tasks: list[TaskInfo] = []
        cursor = None
        while True:
            page = yield from self._operations.list(
                owner=self._owner, limit=limits.LIST_TASKS_MAX, cursor=cursor, linearizable=True
            )
            tasks += page.tasks
            if (cursor := page.cursor) is None:
                return tasks

    def _find_causes(self, tasks: Iterable[TaskInfo]) -> Operation[dict[str, str]]:
        """Return why each task that must not be purged now is kept, and start the delayed compensations."""
        causes = {}
        for task in tasks:
            has_failed = task.state != "completed" and task.reason not in _HARMLESS_REASONS
            if SHARED_TAG in task.tags:
                causes[task.id] = "shared"
            elif not task.ended:
                causes[task.id] = "unfinished"
            elif has_failed and is_cleanup(task.tags, task.headers):
                causes[task.id] = "failed_cleanup"
            elif has_failed and task.fence and (task.id, task.fence) not in self._cleaned_up:
                with suppress(NotFound):  # Its retention has just ended.
                    status = (yield from self._operations.explain(task.id)).facts.get("cleanup")
                    if status == "scheduled":  # Cancelling a failed task ends its `undo_after`.
                        yield from self._operations.cancel_many([task.id])
                    if status in (None, "complete"):
                        self._cleaned_up.add((task.id, task.fence))
                    else:
                        causes[task.id] = "failed_cleanup" if status == "failed" else "unfinished"
        return causes

    def _purge(self, tasks: list[TaskInfo], kept: set[str]) -> Operation[None]:
        if kept or self._is_restricted:
            changes = yield from self._operations.purge_many([task.id for task in tasks if task.id not in kept])
            count = sum(change.error is None for change in changes)
            for change in changes:
                if change.error is not None and (blocker := change.error.detail.get("task")):
                    self._blockers[change.id] = to_text(bytes.fromhex(blocker))
        else:  # Tasks that finish later have not been examined.
            as_of = max(task.ended_at or 0 for task in tasks)
            job = yield from self._operations.purge_where(owner=self._owner, as_of=as_of)
            self._check_not_stopped(job.stopped_by)
            count = job.done
        self.result = attrs.evolve(self.result, purged=self.result.purged + count)

    def _build_error(
        self, kind: type[TqError], tasks: list[TaskInfo], causes: Mapping[str, str], schedules: list[dict[str, str]]
    ) -> TqError:
        rows = [_describe("task", task.id, task.type, task.state, causes.get(task.id, "needed")) for task in tasks]
        rows = sorted(rows + schedules, key=lambda row: [*ADVICE].index(row["cause"]))
        lines = [f"the erasure of {self._owner!r} is incomplete, because some of its tasks or schedules remain:"]
        for cause, advice in ADVICE.items():
            if found := [row for row in rows if row["cause"] == cause]:
                described = [row for row in found[:DESCRIBED_MAX] if row["id"]]
                lines += [advice, *[f"  {row['id']}  {row['type']}  {row['state']}" for row in described]]
                lines += [f"  and {len(found) - DESCRIBED_MAX:,} more"] * (len(found) > DESCRIBED_MAX)
        detail: dict[str, Any] = {**attrs.asdict(self.result), "remaining": rows}
        return kind("\n".join([*lines, "Then repeat the erasure."]), detail=detail)


def _describe(kind: str, id: str, type: str, state: str, cause: str) -> dict[str, str]:
    return {"kind": kind, "id": id, "type": type, "state": state, "cause": cause}


def _must_cancel(task: TaskInfo) -> bool:
    return not (task.ended or task.cancelling or SHARED_TAG in task.tags or is_cleanup(task.tags, task.headers))


def _add_needed(ids: Iterable[str], tasks: list[TaskInfo], blockers: Mapping[str, str]) -> set[str]:
    """Return ``ids`` with the tasks that a retry of them can need: their dependencies, children and groups."""
    needs = defaultdict[str, list[str]](list)
    for task in tasks:
        needs[task.id] += [id for id, _condition in task.depends_on]
        for user in filter(None, (*task.awaited_by, task.group, blockers.get(task.id))):
            needs[user].append(task.id)
    found, pending = set(ids), list(ids)
    while pending:
        new = set(needs[pending.pop()]) - found
        found |= new
        pending += new
    return found & {task.id for task in tasks}
