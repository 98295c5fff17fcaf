"""Suggested actions that the web UI shows for a task, and on the overview of an empty cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs

from tq.client.models import WorkerInfo
from tq.observability.diagnostics import advise_on_limit
from tq.util.shell_quote import command
from tq.util.suggest import describe_similar_work
from tq.web.ui.health_summary import capitalize_first

SAMPLE_TASK_TYPE: Final = "echo"
"""A task type from ``tq.samples``."""
CELERY_BUILTIN_PREFIX: Final = "celery."
"""The prefix of the built-in tasks that every Celery worker registers."""


@attrs.frozen
class Suggestion:
    """command: to type; empty where the page has a button, or nothing can be typed."""

    text: str
    command: str = ""


def suggest_actions(facts: Mapping[str, Any], workers: Sequence[WorkerInfo] | None) -> list[Suggestion]:
    """facts: of ``explain``. workers: None where nobody knows them now."""
    match facts["state"]:
        case "pending" if facts.get("paused"):
            return [
                Suggestion("Resume the queue to let this task start", command("tq queues resume {}", facts["queue"]))
            ]
        case "pending" if facts.get("has_worker") is False:
            return _suggest_for_missing_worker(facts["type"], facts["queue"], workers or ())
        case "pending" if limited := advise_on_limit(facts):
            return [
                Suggestion(
                    f"Adding workers will not help, because a limit is blocking this task. {capitalize_first(limited[0])}",
                    limited[1],
                )
            ]
        case "pending" if facts.get("ahead"):
            return [
                Suggestion(
                    "To run more tasks concurrently, add workers or raise their concurrency",
                    "tq worker MODULE --concurrency N",
                )
            ]
        case "dead" | "cancelled" if facts.get("is_undone"):
            refused = dict.fromkeys(type_ for _id, type_, _why in facts.get("refused_undos", ()))
            return [
                Suggestion(f"The compensation {type_} could not be submitted. Undo its step manually")
                for type_ in refused
            ]
        case "dead":
            return _suggest_for_dead_task(facts.get("reason"))
    return []


def suggest_first_submission(workers: Sequence[WorkerInfo] | None) -> str:
    """Return a command that submits a task that a connected worker can run, or a sample task if there is no worker."""
    types_by_worker = [sorted(worker.types) for worker in workers or () if worker.types]
    types = sorted({name for names in types_by_worker if not _is_celery_worker(names) for name in names})
    if types_by_worker and not types:
        module, _, task = next((name for name in types_by_worker[0] if _is_user_task(name)), "MODULE.TASK").rpartition(
            "."
        )
        return command("python -c {}", f"from {module} import {task}; {task}.delay()")
    if not types or SAMPLE_TASK_TYPE in types:
        return f"tq submit --type {SAMPLE_TASK_TYPE} --payload hello --wait"
    return command("tq submit --type {} --payload {} --wait", types[0], '{"ARGUMENT": "VALUE"}')


def _is_celery_worker(types: Sequence[str]) -> bool:
    return any(name.startswith(CELERY_BUILTIN_PREFIX) for name in types)


def _is_user_task(name: str) -> bool:
    """Return whether a Celery task name has the form ``module.function`` and is not built in."""
    return "." in name and not name.startswith(CELERY_BUILTIN_PREFIX)


def _suggest_for_missing_worker(type: str, queue: str, workers: Sequence[WorkerInfo]) -> list[Suggestion]:
    near = describe_similar_work(workers, type)
    start = Suggestion(f"Start a worker that has a handler for {type}", command("tq worker MODULE --queues {}", queue))
    return [*([Suggestion(capitalize_first(near))] if near else []), start]


def _suggest_for_dead_task(reason: str | None) -> list[Suggestion]:
    match reason:
        case "poison":
            return [
                Suggestion("This task may be crashing its worker process. Check the worker's log before you retry it")
            ]
        case "deadline":
            return [Suggestion("Retrying the task restarts its deadline")]
        case "permanent" | "futile":
            return [Suggestion("Fix the cause of the error, then retry the task")]
        case "unmet":
            return [Suggestion("Retrying this task also retries its failed dependencies")]
    return []
