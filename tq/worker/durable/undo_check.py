"""Checks that local code can run the compensations that a task has registered.

A compensation's type, queue and arguments are stored when its step starts. A replay never updates them, so a deploy can
strand a compensation although the task's history still matches.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from tq.model.exported_history import ExportedUndo
from tq.worker.handlers import LoadedApp


class UndoProblem(NamedTuple):
    message: str
    is_certain: bool = True  # False if the result depends on how the workers are started.


def check_undos(
    loaded: LoadedApp, undos: Iterable[ExportedUndo], declared: Mapping[tuple[str, str], Any]
) -> list[UndoProblem]:
    """Return the first problem of each type of compensation.

    ``declared`` has the tasks that the replayed calls name as their ``undo``, by type and queue. They may belong to
    other apps.
    """
    tasks = {**({} if loaded.app is None else loaded.app.tasks), **{task.name: task for task in declared.values()}}
    problems: dict[str, UndoProblem] = {}
    for undo in undos:
        task = declared.get((undo.type, undo.queue), tasks.get(undo.type))
        if undo.type not in problems and (problem := _check_undo(loaded, undo, task)):
            problems[undo.type] = problem
    return list(problems.values())


def _check_undo(loaded: LoadedApp, undo: ExportedUndo, task: Any) -> UndoProblem | None:
    if task is None:
        if loaded.handlers.get(undo.type) is not None:
            return None  # A low-level handler accepts any payload.
        return UndoProblem(
            f"the app does not define the compensation `{undo.type}`. If you moved or renamed it, keep its old name "
            f'with `@app.task(name="{undo.type}")`'
        )
    if undo.payload is not None:
        definition = task.definition
        try:
            definition.parameters.unbind(definition.codec.decode(undo.payload, undo.content_type, definition.hints))
        except Exception as error:  # noqa: BLE001 - a custom codec can raise anything
            return UndoProblem(
                f"the compensation `{undo.type}` does not accept its stored arguments ({error}). Keep its old "
                "parameters, and give new ones defaults"
            )
    if undo.queue != task.queue and undo.queue not in task.app.queues:
        return UndoProblem(
            f"the compensation `{undo.type}` will be submitted to the queue `{undo.queue}`, which the app does not "
            "declare. Make sure that a worker serves that queue, with `--queues`",
            is_certain=False,
        )
    return None
