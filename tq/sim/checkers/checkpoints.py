"""Checks that each task lease (grant) carries the last acknowledged progress checkpoint of an earlier attempt, or a
later one.

This is the ``kept`` rule.

A task's checkpoints are ordered by fencing token and number. A checkpoint with the response *applied* or *already*
entered the log while its attempt was running, and therefore before every later grant. The checkpoint in a grant must
have been sent before the grant was received, under an earlier fencing token. It must not have been rejected every time,
and must not be older than the last acknowledged one. A finished task loses its checkpoint, so a grant after a manual
retry may carry none.
"""

from collections.abc import Iterator

from tq.sim.checkers.history_records import CheckpointWrite, History
from tq.sim.checkers.tasks import TaskHistory, Violation

Position = tuple[int, int]
"""A checkpoint's fencing token and sequence number."""


def check_checkpoints(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Yield a violation whenever a worker was leased a task together with the wrong checkpoint."""
    if not history.checkpoint_writes:
        return
    by_task: dict[str, list[CheckpointWrite]] = {}
    for write in history.checkpoint_writes:
        by_task.setdefault(write.id, []).append(write)
    for id, task in tasks.items():
        for grant in task.grants:
            # ``grant.checkpoint`` is None if the worker did not record what it received. Otherwise it is a 1-tuple, so
            # that "received no checkpoint" can be recorded too.
            if grant.checkpoint is not None:
                earlier = [write for write in by_task.get(id, ()) if write.fence < grant.fence]
                (received,), received_at = grant.checkpoint, grant.end
                problem = _find_problem(received, received_at, earlier, is_retried=task.may_have_had("retry"))
                if problem is not None:
                    yield Violation("kept", id, f"the grant with fence {grant.fence} {problem}")


def _find_problem(received: str | None, end: int, earlier: list[CheckpointWrite], *, is_retried: bool) -> str | None:
    """Describe what is wrong with the checkpoint that a worker ``received`` at time ``end``, or return None.

    ``earlier`` lists the writes of earlier attempts. ``received`` is None if the worker got no checkpoint.
    """
    acknowledged = max(
        ((write.position, write.data) for write in earlier if write.is_acknowledged),
        default=None,
        key=lambda pair: pair[0],
    )
    oldest_allowed: Position = (0, 0) if acknowledged is None else acknowledged[0]
    if received is None:
        may_be_empty = acknowledged is None or is_retried
        may_be_cleared = any(write.data is None and write.position >= oldest_allowed for write in earlier)
        return (
            None
            if may_be_empty or may_be_cleared
            else f"had no checkpoint, but checkpoint {oldest_allowed} was acknowledged"
        )
    sent = [write for write in earlier if write.data == received and write.start < end]
    if not sent:
        return f"had checkpoint {received!r}, which was never sent"
    if all(write.answer == "stale" for write in sent):
        return f"had checkpoint {received!r}, which was rejected"
    if sent[0].position < oldest_allowed:
        return f"had checkpoint {received!r} from {sent[0].position}, but the later {oldest_allowed} was acknowledged"
    return None
