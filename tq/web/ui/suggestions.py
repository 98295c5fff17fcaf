"""What somebody can do about a task, below the sentence that says why it is where it is."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs

from tq.client.models import WorkerInfo
from tq.observability.diagnostics import limit_advice
from tq.util.shell_quote import command
from tq.util.suggest import near_work

SAMPLE: Final = "echo"
"""Of ``tq.samples``."""
CELERY: Final = "celery."
"""So begin tasks that each worker of Celery has."""


@attrs.frozen
class Advice:
    """command: to type; empty where the page has a button, or nothing can be typed."""

    text: str
    command: str = ""


def advice(facts: Mapping[str, Any], workers: Sequence[WorkerInfo] | None) -> list[Advice]:
    """facts: of ``explain``. workers: None where nobody knows them now."""
    match facts["state"]:
        case "pending" if facts.get("paused"):
            return [Advice("It starts when the queue is resumed", command("tq queues resume {}", facts["queue"]))]
        case "pending" if facts.get("has_worker") is False:
            return _without_worker(facts["type"], facts["queue"], workers or ())
        case "pending" if limited := limit_advice(facts):
            return [Advice(f"More workers do not help: {limited[0]}", limited[1])]
        case "pending" if facts.get("ahead"):
            return [
                Advice("More workers, or more slots in each, take more at a time", "tq worker MODULE --concurrency N")
            ]
        case "dead" | "cancelled" if facts.get("is_undone"):
            refused = dict.fromkeys(type_ for _id, type_, _why in facts.get("refused_undos", ()))
            return [Advice(f"Do by hand what {type_} would have done") for type_ in refused]
        case "dead":
            return _of_dead(facts.get("reason"))
    return []


def first_submit(workers: Sequence[WorkerInfo] | None) -> str:
    """The command that submits a task which somebody runs; without workers, one of the samples."""
    found = [sorted(worker.types) for worker in workers or () if worker.types]
    types = sorted({name for names in found if not _is_celery(names) for name in names})
    if found and not types:
        module, _, task = next((name for name in found[0] if _is_called(name)), "MODULE.TASK").rpartition(".")
        return command("python -c {}", f"from {module} import {task}; {task}.delay()")
    if not types or SAMPLE in types:
        return f"tq submit --type {SAMPLE} --payload hello --wait"
    return command("tq submit --type {} --payload {} --wait", types[0], '{"ARGUMENT": "VALUE"}')


def _is_celery(types: Sequence[str]) -> bool:
    return any(name.startswith(CELERY) for name in types)


def _is_called(name: str) -> bool:
    """A task of the app, as Celery names it: by its module."""
    return "." in name and not name.startswith(CELERY)


def _without_worker(type: str, queue: str, workers: Sequence[WorkerInfo]) -> list[Advice]:
    near = near_work(workers, type)
    start = Advice(f"Start a worker that has a handler for {type}", command("tq worker MODULE --queues {}", queue))
    return [*([Advice(near[0].upper() + near[1:])] if near else []), start]


def _of_dead(reason: str | None) -> list[Advice]:
    match reason:
        case "poison":
            return [
                Advice("Its handler may end the process that it runs in: look into the worker's log before a retry")
            ]
        case "deadline":
            return [Advice("A retry starts the deadline again")]
        case "permanent" | "futile":
            return [Advice("A retry helps when the cause is mended")]
        case "unmet":
            return [Advice("A retry runs what it waited for again, too")]
    return []
