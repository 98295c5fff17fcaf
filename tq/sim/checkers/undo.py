"""The rule ``undone``: what a task did is undone if it has not completed, the last step first, each after the end of
the one before; and not at all if it has.

Somebody who said that it is over (a cancel, a worker, the deadline) has to find it so. Others have a day, so there it
may be all or nothing. Judged are steps whose undo was acknowledged.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from tq.sim.checkers.tasks import ENDED, Breach, Task

AT_ONCE = ("permanent", "deadline")
_NOBODY = Task()


def check_undone(tasks: dict[str, Task]) -> Iterator[Breach]:
    for id, task in tasks.items():
        final = task.final
        undos = {memory.number: memory.undo for memory in task.memories if memory.undo and memory.is_there}
        if final is None or final.state not in ENDED or not undos:
            continue
        last_first = [tasks.get(undo, _NOBODY) for _number, undo in sorted(undos.items(), reverse=True)]
        begun = [undo for undo in last_first if undo.final is not None or undo.grants or undo.may_be("purge")]
        is_over = final.state == "cancelled" or final.reason in AT_ONCE
        if final.state == "completed" and begun:
            yield Breach("undone", id, "it completed, and was undone")
        elif final.state != "completed" and len(begun) != len(undos) and (begun or is_over):
            yield Breach("undone", id, f"it is {final.state}, and of {len(undos)} steps {len(begun)} were undone")
        for one, next_ in itertools.pairwise(begun):
            if one.fences() and next_.fences() and not one.may_be("retry") and max(one.fences()) > min(next_.fences()):
                yield Breach("undone", id, f"a step was undone under {min(next_.fences())}, before the one behind it")
