"""The rule ``kept``: a grant brings the last checkpoint that was acknowledged to an earlier attempt, or one sent later.

Checkpoints of a task are ordered by fence and number. One that was answered *applied* or *already* stood in the log
while its attempt ran, so before every later grant. What a grant brings was sent before it was answered, under an
earlier fence, was not always refused, and is not before what was acknowledged. A task that ended has none any more:
after a retry there may be nothing.
"""

from __future__ import annotations

from collections.abc import Iterator

from tq.sim.checkers.history_records import CheckpointWrite, History
from tq.sim.checkers.tasks import TaskHistory, Violation

Position = tuple[int, int]
"""Fence and number."""


def check_checkpoints(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    if not history.checkpoint_writes:
        return
    by_task: dict[str, list[CheckpointWrite]] = {}
    for keep in history.checkpoint_writes:
        by_task.setdefault(keep.id, []).append(keep)
    for id, task in tasks.items():
        for grant in task.grants:
            if grant.checkpoint is not None:
                before = [keep for keep in by_task.get(id, ()) if keep.fence < grant.fence]
                why = _find_problem(grant.checkpoint[0], grant.end, before, is_retried=task.may_have_had("retry"))
                if why is not None:
                    yield Violation("kept", id, f"fence {grant.fence} {why}")


def _find_problem(brought: str | None, end: int, before: list[CheckpointWrite], *, is_retried: bool) -> str | None:
    acknowledged = max(
        ((keep.position, keep.data) for keep in before if keep.is_acknowledged), default=None, key=lambda one: one[0]
    )
    least: Position = (0, 0) if acknowledged is None else acknowledged[0]
    if brought is None:
        may_be_nothing = acknowledged is None or is_retried
        dropped = any(keep.data is None and keep.position >= least for keep in before)
        return None if may_be_nothing or dropped else f"brought nothing, {least} was acknowledged"
    sent = [keep for keep in before if keep.data == brought and keep.start < end]
    if not sent:
        return f"brought {brought!r}, which nobody had sent"
    if all(keep.answer == "stale" for keep in sent):
        return f"brought {brought!r}, which was refused"
    if sent[0].position < least:
        return f"brought {brought!r} of {sent[0].position}, {least} was acknowledged"
    return None
