"""The part of ``tq replay`` that finds the tasks that a deploy would strand, although no replay of theirs fails."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from itertools import product
from typing import TYPE_CHECKING, Any, Final

from tq.cli.console import print_message
from tq.errors import NotFound, Unsupported
from tq.model.declared_options import DEFAULT_QUEUE
from tq.model.enums import join_names
from tq.util.shell_quote import command

if TYPE_CHECKING:
    from tq.client.models import TaskInfo, WorkerInfo
    from tq.client.sync_client import Client
    from tq.model.exported_history import ExportedHistory
    from tq.worker.dry_run import ReplayReport
    from tq.worker.handlers import LoadedApp

LISTED_TASKS_MAX: Final = 1_000
"""How many tasks are checked in each state, for each dropped type and for each queue."""
_UNFINISHED_STATES: Final = ("scheduled", "waiting", "pending", "running")
_DROPPED: Final = "the app no longer defines this task type"
_MAYBE_RENAMED: Final = (
    "the app does not define this task type, and no worker runs any of the app's types, so they may all have been "
    "renamed. If the task belongs to another app, select your tasks with `--type`"
)


class FallbackCheck:
    """Compares the local app with its other releases, as the cluster's workers and manifests show them.

    Attributes:
        fallbacks: The app's connected fallback workers.
        dropped_types: The task types that only other releases of the app define.
        truncated: The queues and states that had too many tasks to check them all.
    """

    def __init__(self, client: Client, loaded: LoadedApp) -> None:
        self._client, self._app = client, loaded.app
        self._types = types = set(loaded.handlers.types)
        self._queues = queues = set(getattr(loaded.app, "queues", ())) or {DEFAULT_QUEUE}
        workers = client.workers()
        regular = [worker for worker in workers if not worker.more.get("fallback")]
        self._served_types = _types_of(workers)
        # A fallback worker without a common type is the app's if a deploy has renamed every type, and otherwise belongs
        # to the app whose regular workers have its types.
        regular_types = _types_of(regular)
        self.fallbacks = [
            worker
            for worker in workers
            if worker.more.get("fallback")
            and (
                not types.isdisjoint(worker.types)
                or (not queues.isdisjoint(worker.queues) and regular_types.isdisjoint(worker.types))
            )
        ]
        self._is_running = not types.isdisjoint(regular_types)
        related = [worker for worker in regular if not types.isdisjoint(worker.types)]
        self._own_pool = [worker for worker in related if not queues.isdisjoint(worker.queues)]
        self._other_pools = [worker for worker in regular if queues.isdisjoint(worker.queues)]
        try:
            declarations = client._declarations(sorted(types), sorted(queues), reports_queues=True)
        except Unsupported:  # The brokers have yet to be upgraded from 0.14.
            declarations = client._declarations(sorted(types), sorted(queues))
        self._former_queues = set(declarations.former_queues or ())
        self.dropped_types = sorted({*declarations.former_types, *_types_of(self.fallbacks)} - types)
        self.truncated: list[tuple[str, str]] = []

    def add_failures(
        self, reports: list[ReplayReport], uncompensated: Iterable[ExportedHistory], queue: str | None, type: str | None
    ) -> list[ReplayReport]:
        """Return the reports with a failure for each task that this code would leave without a worker, or reject."""
        from tq.worker.dry_run import ReplayReport, ReplayStatus

        replayed = {report.id for report in reports}
        tasks: dict[str, Any] = {history.id: history for history in uncompensated}
        for name, state in product([name for name in self.dropped_types if type in (None, name)], _UNFINISHED_STATES):
            listed = self._client.list_all(state=state, queue=queue, type=name, limit=LISTED_TASKS_MAX)
            tasks |= {task.id: task for task in listed}
        for name, state in product(
            [queue] if queue else sorted(self._queues | self._former_queues), _UNFINISHED_STATES
        ):
            tasks |= self._list_oldest(name, state, type, replayed)
        failures = {
            id: ReplayReport(id, task.type, ReplayStatus.FAILS, problem)
            for id, task in tasks.items()
            if (problem := self._find_problem(task, has_steps=id in replayed))
        }
        return [*[report for report in reports if report.id not in failures], *failures.values()]

    def _list_oldest(self, queue: str, state: str, type: str | None, replayed: Container[str]) -> dict[str, TaskInfo]:
        """Return a queue's tasks by ID, up to the limit. Those with steps do not count, since all were replayed."""
        tasks, count = {}, 0
        for task in self._client.list_all(state=state, queue=queue, type=type, oldest_first=True):
            count += task.id not in replayed
            if count > LISTED_TASKS_MAX:
                self.truncated.append((queue, state))
                break
            tasks[task.id] = task
        return tasks

    def _find_problem(self, task: TaskInfo | ExportedHistory, *, has_steps: bool) -> str | None:
        has_other_pool = any(task.type in one.types and task.queue in one.queues for one in self._other_pools)
        if task.type in self.dropped_types:
            # A separate pool may import more modules. If the app's own pool has the type too, both run the same code.
            return None if has_other_pool and task.type not in _types_of(self._own_pool) else _DROPPED
        if task.type not in self._types:
            is_suspect = task.queue in self._queues and (has_steps or task.type in self._served_types)
            return _MAYBE_RENAMED if is_suspect and not self._is_running else None
        if task.queue in self._former_queues and not (has_other_pool and self._own_pool):
            start = command("tq worker --queues {}", ",".join([*sorted(self._queues), task.queue]))
            return (
                f"the app no longer declares the task's queue `{task.queue}`. Keep a worker for it, as with `{start}`"
            )
        return None if has_steps else self._check_arguments(task.id, task.type)

    def _check_arguments(self, id: str, type: str) -> str | None:
        """Return why a worker would reject the arguments of a task without steps, or None."""
        from tq.model.exported_history import ExportedHistory
        from tq.worker.dry_run import check_arguments

        task = None if self._app is None else self._app.tasks.get(type)
        if task is None:  # A low-level handler accepts any payload, and tq creates that of a hook.
            return None
        try:
            history = ExportedHistory.from_json(self._client.export_history(id))
        except NotFound:  # It has finished meanwhile.
            return None
        return check_arguments(task, history)

    def print_advice(self, module: str, *, has_failed: bool, is_complete: bool) -> None:
        """Print whether to start, keep or stop a fallback worker. ``is_complete`` means that every replay succeeded."""
        for queue, state in self.truncated:
            print_message(
                f"checked only the oldest {LISTED_TASKS_MAX:,} {state} tasks without steps in the queue {queue}. "
                "Use `--type` to check others"
            )
        names = [worker.name for worker in self.fallbacks]
        if not names:
            if has_failed:
                start = command("tq worker {} --fallback", module)
                print_message(f"to let these tasks finish, keep one worker of the outgoing release with `{start}`")
            return
        subject = f"the fallback worker{'s' if len(names) > 1 else ''} {join_names(names)}"
        if has_failed:
            print_message(f"keep {subject} until this check passes. Each release that began these tasks needs one")
        elif is_complete and not self.truncated:
            print_message(f"you can stop {subject}")


def _types_of(workers: Sequence[WorkerInfo]) -> set[str]:
    return {type_ for worker in workers for type_ in worker.types}
