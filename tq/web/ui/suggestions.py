"""Suggested actions that the web UI shows for a task, and on the overview of an empty cluster."""

from collections.abc import Sequence
from typing import Final

from tq.client.models import WorkerInfo
from tq.diagnosis.findings import Suggestion
from tq.diagnosis.tasks import suggest_fixes, suggest_for_cleanup
from tq.model.explain_facts import ExplainFacts
from tq.util.shell_quote import command
from tq.web.ui.health_summary import capitalize_first

SAMPLE_TASK_TYPE: Final = "echo"
"""A task type from ``tq.samples``."""
CELERY_BUILTIN_PREFIX: Final = "celery."
"""The prefix of the built-in tasks that every Celery worker registers."""


def suggest_actions(
    facts: ExplainFacts, workers: Sequence[WorkerInfo] | None, *, is_embedded: bool = False
) -> list[Suggestion]:
    """Return the advice for a task's page. ``workers`` is None if they cannot be listed."""
    fixes = suggest_fixes(facts, workers or (), is_embedded=is_embedded)
    return [fix._replace(text=capitalize_first(fix.text)) for fix in fixes]


def suggest_cleanup_actions(facts: ExplainFacts) -> list[Suggestion]:
    return [fix._replace(text=capitalize_first(fix.text)) for fix in suggest_for_cleanup(facts)]


def suggest_first_submission(workers: Sequence[WorkerInfo] | None) -> str:
    """Return an example command that submits a task that a connected worker can run, or else the sample task.

    The home page of a new cluster shows it. If all workers are Celery workers, it calls the task's ``delay()``.
    """
    types_by_worker = [sorted(worker.types) for worker in workers or () if worker.types]
    types = sorted({name for names in types_by_worker if not _is_celery_worker(names) for name in names})
    if types_by_worker and not types:
        celery_task = next(filter(_is_user_task, types_by_worker[0]), "MODULE.TASK")
        module, _, task = celery_task.rpartition(".")
        return command("python -c {}", f"from {module} import {task}; {task}.delay()")
    if not types or SAMPLE_TASK_TYPE in types:
        return f"tq submit --type {SAMPLE_TASK_TYPE} --payload hello --wait"
    return command("tq submit --type {} --payload {} --wait", types[0], '{"ARGUMENT": "VALUE"}')


def _is_celery_worker(types: Sequence[str]) -> bool:
    return any(name.startswith(CELERY_BUILTIN_PREFIX) for name in types)


def _is_user_task(name: str) -> bool:
    """Return whether a Celery task name has the form ``module.function`` and is not built in."""
    return "." in name and not name.startswith(CELERY_BUILTIN_PREFIX)
