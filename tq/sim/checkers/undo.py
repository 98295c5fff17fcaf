"""Checks that the steps of a task that did not complete are compensated one at a time, in reverse order.

This is the ``undone`` rule.

Compensation must start immediately after a cancellation, a permanent failure or a missed deadline. In other cases it
starts a day later, so either all steps or none may have been compensated. Only acknowledged steps are checked.
"""

import itertools
from collections.abc import Iterator

from tq.sim.checkers.tasks import FINISHED, TaskHistory, Violation

IMMEDIATE_REASONS = ("permanent", "deadline")
"""The reasons for which a dead task is compensated immediately."""
_UNKNOWN_TASK = TaskHistory()


def check_compensations(tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Yield a violation for each task whose compensations are missing, unexpected or out of order."""
    for id, task in tasks.items():
        final = task.final
        # The compensation's task ID for each step record that the broker acknowledged, by record number.
        undos = {write.number: write.undo for write in task.step_writes if write.undo and write.is_acknowledged}
        if final is None or final.state not in FINISHED or not undos:
            continue
        last_first = [tasks.get(undo, _UNKNOWN_TASK) for _number, undo in sorted(undos.items(), reverse=True)]
        # A compensation was submitted if the task exists at the end, was leased to a worker, or may have been purged.
        started = [undo for undo in last_first if undo.final is not None or undo.grants or undo.may_have_had("purge")]
        must_compensate = final.state == "cancelled" or final.reason in IMMEDIATE_REASONS
        # A task that succeeded must not be compensated.
        if final.state == "completed" and started:
            yield Violation("undone", id, "the task completed, but its steps were compensated")
        # Compensation is all or nothing. It is required after a cancellation, a permanent failure or a missed deadline.
        elif final.state != "completed" and len(started) != len(undos) and (started or must_compensate):
            yield Violation(
                "undone",
                id,
                f"the task is {final.state}, but only {len(started)} of {len(undos)} steps were compensated",
            )
        for current, following in itertools.pairwise(started):
            # Compensations run from the last step to the first. Fencing tokens increase over time, so they show the
            # order.
            if (
                current.fences()
                and following.fences()
                # A manual retry may run a compensation again at any later time.
                and not current.may_have_had("retry")
                and max(current.fences()) > min(following.fences())
            ):
                yield Violation(
                    "undone",
                    id,
                    f"a step was compensated with fence {min(following.fences())} before a later step's "
                    "compensation finished",
                )
