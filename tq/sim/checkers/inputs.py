"""Checks that a task receives exactly the results of the tasks that it declared as inputs, in order.

This is the ``taken`` rule. ``history_records.py`` defines the records, such as grants, and their fields.

A completed task never changes. A result that a worker received must therefore match that task's final state, even if a
leader or a worker failed in between.
"""

from collections.abc import Iterator

from tq.model.task_spec import ON_SUCCESS
from tq.sim.checkers.history_records import History, InputsReceived
from tq.sim.checkers.tasks import TaskHistory, Violation


def check_inputs(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Yield a violation for each attempt whose worker received other inputs than ``submit.takes`` declares."""
    for id, task in tasks.items():
        has_inputs = any(submit.takes for submit in task.submits)
        for grant in task.grants:
            can_compare = task.submits and grant.has_inputs is not None  # Either side may not have been recorded.
            if can_compare and grant.has_inputs is not has_inputs:
                yield Violation(
                    "taken", id, f"the grant with fence {grant.fence} had {'no' if has_inputs else 'unexpected'} inputs"
                )
    for received in history.inputs_received:
        if tasks[received.id].submits:
            yield from _check_received(received, tasks)


def _check_received(received: InputsReceived, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    submit = tasks[received.id].submits[0]
    expected_ids = [*submit.takes]
    required_ids = {parent for parent, condition in submit.after if condition == ON_SUCCESS}
    if len(received.rows) != len(expected_ids):
        yield Violation(
            "taken", received.id, f"the task has {len(expected_ids)} inputs, but received {len(received.rows)}"
        )
        return
    for expected_id, (id, state, body) in zip(expected_ids, received.rows, strict=True):
        final = tasks[expected_id].final if expected_id in tasks else None
        if expected_id in required_ids and (id, state) != (expected_id, "completed"):
            yield Violation(
                "taken", received.id, f"the task requires {expected_id} to complete, but received {id} in state {state}"
            )
        elif state != "completed":
            if body is not None:
                yield Violation("taken", received.id, f"the task received a result from {id}, which is {state}")
        elif id != expected_id:
            yield Violation("taken", received.id, f"the task received the result of {id} instead of {expected_id}")
        elif final is not None and (final.state, final.body) != (state, body):
            yield Violation(
                "taken",
                received.id,
                f"the task received {body!r} from {id}, which is {final.state} with {final.body!r}",
            )
