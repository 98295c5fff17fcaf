"""The rule ``taken``: a task that takes results of others gets exactly theirs, in its order, and nobody else gets any.

What completed stays as it is. So whatever a worker was told of a completed task is what the end of the run says of it,
also if a leader or a worker died in between.
"""

from __future__ import annotations

from collections.abc import Iterator

from tq.model.task_spec import ON_SUCCESS
from tq.sim.checkers.history_records import History, InputsReceived
from tq.sim.checkers.tasks import TaskHistory, Violation


def check_inputs(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    for id, task in tasks.items():
        wants = any(submit.takes for submit in task.submits)
        for grant in task.grants:
            if task.submits and grant.has_inputs is not None and grant.has_inputs is not wants:
                yield Violation(
                    "taken", id, f"fence {grant.fence} came {'without' if wants else 'with'} results of others"
                )
    for take in history.inputs_received:
        if tasks[take.id].submits:
            yield from _check_received(take, tasks)


def _check_received(take: InputsReceived, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    submit = tasks[take.id].submits[0]
    wanted = [*submit.takes]
    needed = {parent for parent, on in submit.after if on == ON_SUCCESS}
    if len(take.rows) != len(wanted):
        yield Violation("taken", take.id, f"takes from {len(wanted)} tasks, and got rows of {len(take.rows)}")
        return
    for want, (id, state, body) in zip(wanted, take.rows, strict=True):
        final = tasks[want].final if want in tasks else None
        if want in needed and (id, state) != (want, "completed"):
            yield Violation("taken", take.id, f"needs the success of {want}, and was told that {id} is {state}")
        elif state != "completed":
            if body is not None:
                yield Violation("taken", take.id, f"got a result of {id}, which is {state}")
        elif id != want:
            yield Violation("taken", take.id, f"takes from {want}, and got the result of {id}")
        elif final is not None and (final.state, final.body) != (state, body):
            yield Violation("taken", take.id, f"got {body!r} of {id}, which is {final.state} with {final.body!r}")
