"""The rule ``undone``: what a task did is undone if it has not completed, the last step first, each after the end of
the one before; and not at all if it has.

Somebody who said that it is over (a cancel, a worker, the deadline) has to find it so. Others have a day, so there it
may be all or nothing. Judged are steps whose undo was acknowledged.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from tq.sim.checkers.tasks import FINISHED, TaskHistory, Violation

IMMEDIATE_REASONS = ("permanent", "deadline")
_UNKNOWN_TASK = TaskHistory()


def check_compensations(tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    for id, task in tasks.items():
        final = task.final
        undos = {memory.number: memory.undo for memory in task.step_writes if memory.undo and memory.is_acknowledged}
        if final is None or final.state not in FINISHED or not undos:
            continue
        last_first = [tasks.get(undo, _UNKNOWN_TASK) for _number, undo in sorted(undos.items(), reverse=True)]
        begun = [undo for undo in last_first if undo.final is not None or undo.grants or undo.may_have_had("purge")]
        is_over = final.state == "cancelled" or final.reason in IMMEDIATE_REASONS
        if final.state == "completed" and begun:
            yield Violation("undone", id, "it completed, and was undone")
        elif final.state != "completed" and len(begun) != len(undos) and (begun or is_over):
            yield Violation("undone", id, f"it is {final.state}, and of {len(undos)} steps {len(begun)} were undone")
        for one, next_ in itertools.pairwise(begun):
            if (
                one.fences()
                and next_.fences()
                and not one.may_have_had("retry")
                and max(one.fences()) > min(next_.fences())
            ):
                yield Violation(
                    "undone", id, f"a step was undone under {min(next_.fences())}, before the one behind it"
                )
