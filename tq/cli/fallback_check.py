"""The part of ``tq replay`` that decides whether a fallback worker is needed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from typing import TYPE_CHECKING, Any, Final

from tq.cli.console import print_message
from tq.model.declared_options import DEFAULT_QUEUE
from tq.model.enums import join_names
from tq.util.shell_quote import command

if TYPE_CHECKING:
    from tq.client.models import WorkerInfo
    from tq.client.sync_client import Client
    from tq.model.exported_history import ExportedHistory
    from tq.worker.handlers import LoadedApp

LISTED_TASKS_MAX: Final = 1_000
"""How many tasks of a dropped type are listed in each state."""
_UNFINISHED_STATES: Final = ("scheduled", "waiting", "pending", "running")
_DROPPED: Final = "the app no longer defines this task type"


def list_fallback_workers(client: Client, loaded: LoadedApp) -> list[WorkerInfo]:
    """Return the connected fallback workers that share a task type with the app, or else those that share a queue."""
    fallbacks = [worker for worker in client.workers() if worker.more.get("fallback")]
    types, queues = set(loaded.handlers.types), set(_queues_of(loaded))
    same_types = [worker for worker in fallbacks if types.intersection(worker.types)]
    return same_types or [worker for worker in fallbacks if queues.intersection(worker.queues)]


def find_dropped_types(client: Client, loaded: LoadedApp, fallbacks: Sequence[WorkerInfo]) -> dict[str, set[str]]:
    """Return the task types that only other releases of the app define, each with the queues in which that matters.

    Without a fallback worker, those are the app's own queues. The others may belong to workers with more modules.
    """
    types, queues = loaded.handlers.types, _queues_of(loaded)
    dropped = {type_: set(queues) for type_ in client._declarations(types, queues).former_types}
    for worker in fallbacks:
        for type_ in set(worker.types).difference(types):
            dropped.setdefault(type_, set()).update(worker.queues)
    return dict(sorted(dropped.items()))


def report_dropped(
    client: Client,
    dropped: Mapping[str, set[str]],
    reports: list[Any],
    uncompensated: Iterable[ExportedHistory],
    queue: str | None,
    type: str | None,
) -> list[Any]:
    """Return the reports with a failure for each task of a dropped type that still needs a worker."""
    from tq.worker.durable.dry_run import ReplayReport, ReplayStatus

    tasks: list[Any] = list(uncompensated)
    for name, state in product([name for name in dropped if type in (None, name)], _UNFINISHED_STATES):
        tasks += client.list_all(state=state, queue=queue, type=name, limit=LISTED_TASKS_MAX)
    failures = {
        task.id: ReplayReport(task.id, task.type, ReplayStatus.FAILS, _DROPPED)
        for task in tasks
        if task.queue in dropped[task.type]
    }
    return [*[report for report in reports if report.id not in failures], *failures.values()]


def print_advice(module: str, fallbacks: Sequence[WorkerInfo], *, has_failed: bool, is_complete: bool) -> None:
    """Print whether to start, keep or stop a fallback worker. ``is_complete`` means that every task was checked."""
    if not fallbacks:
        if has_failed:
            start = command("tq worker {} --fallback", module)
            print_message(f"to let these tasks finish, keep one worker of the outgoing release with `{start}`")
        return
    subject = f"the fallback worker{'s' if len(fallbacks) > 1 else ''} {join_names([one.name for one in fallbacks])}"
    if has_failed:
        print_message(f"keep {subject} until this check passes. Each release that began these tasks needs one")
    elif is_complete:
        print_message(f"you can stop {subject}")


def _queues_of(loaded: LoadedApp) -> list[str]:
    return list(getattr(loaded.app, "queues", ())) or [DEFAULT_QUEUE]
