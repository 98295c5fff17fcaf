"""The reference model for stored values."""

from dataclasses import dataclass
from typing import Any

from tq import limits
from tq.model.enums import ReportOutcome
lazy from tests.simulation.statemachine.model import Model


@dataclass
class StoredValue:
    written_by: tuple[int, int]  # The fencing token and the number of the write
    version: int
    content_type: str
    data: bytes


def set_value(model: Model, id: bytes, fence: int, number: int, name: str, content_type: str, data: bytes) -> Any:
    task = model.running_task(id, fence)
    if task is None:
        return [ReportOutcome.STALE, model.tasks[id].state if id in model.tasks else None]
    if name not in task.values and len(task.values) == limits.TASK_VALUES_MAX:
        return [ReportOutcome.TOO_MANY_VALUES, None]
    if name in task.values and task.values[name].written_by >= (fence, number):
        return ReportOutcome.ALREADY
    task.values[name] = StoredValue((fence, number), model.index, content_type, data)
    return ReportOutcome.APPLIED
