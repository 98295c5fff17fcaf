"""Generates random commands among which most step histories have ``wait_for_cleanup``, and most tasks fail."""

from typing import Any

from tests.simulation.statemachine.generator import QUEUES, CommandGenerator
from tq.model import cleanup_rows
from tq.model.enums import Outcome
from tq.model.reports import WaitBody
from tq.statemachine.tasks.task import Task


class CleanupGenerator(CommandGenerator):
    def step_record(self, task: Task) -> bytes:
        if not self.step_count(task) and not self.one_in(5):
            return cleanup_rows.START_ROW
        if self.one_in(2):
            return super().step_record(task)
        (row,) = cleanup_rows.encode_children(self.some(self.related(task), 3))
        return cleanup_rows.restrict(row, QUEUES[:1]) if self.one_in(5) else row

    def wait(self, task: Task) -> list[Any]:
        body = super().wait(task)
        return WaitBody.decode(body).mark_settled().encode() if self.one_in(3) else body

    def outcome(self, task: Task) -> tuple[int, Any]:
        if self.step_count(task) > 2 and self.one_in(4 if task.is_unwinding else 2):
            return int(Outcome.FAIL), [["E", "m", "t"], not self.one_in(3), None]
        return super().outcome(task)
