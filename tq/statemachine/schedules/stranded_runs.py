"""Moves a *stranded* run to the dead-letter queue when it would block its schedule's next run.

A run is stranded if it comes from an earlier definition of the schedule, and the connected workers cannot run it: none
has its type and queue, or its arguments have just been rejected. It would block the schedule for a day, or permanently.
A run with progress is never stranded, because a fallback worker must finish it.

Rejected alternatives: cancelling the run hides that its work was not done, and ignoring it lets it overlap a later run
after a rollback.
"""

from itertools import islice

from tq.model.enums import RUN_HEADER, Reason, State
from tq.model.explain_facts import is_argument_error
from tq.model.task_spec import Spec
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.durable import step_log
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import must_load, read_spec, to_final


def end_stranded(ctx: ApplyContext, name: str, due: Spec, ids: list[bytes], *, only_key: str | None = None) -> bool:
    """End the stranded runs among ``ids``, or only the holders of a unique key. Return whether there were any."""
    stranded = []
    for id in ids:
        run = must_load(ctx, id)
        if run.state not in (State.PENDING, State.SCHEDULED) or step_log.has_work(ctx.txn, run):
            continue
        spec = read_spec(ctx, id)
        held_key = spec.unique[0] if spec.unique is not None and spec.unique_ms is None else None
        if only_key in (None, held_key) and RUN_HEADER not in dict(spec.headers) and _is_stranded(ctx, run, spec, due):
            stranded.append(id)
    for id in stranded:
        to_final(ctx, must_load(ctx, id), Event.NEXT_RUN, State.DEAD, Reason.STRANDED)
        ctx.dropped_work.stranded_runs.append((name, id))
    return bool(stranded)


def _is_stranded(ctx: ApplyContext, run: Task, spec: Spec, due: Spec) -> bool:
    queue = ctx.queues.name_of(run.queue)
    has_moved = (spec.type, queue) != (due.type, due.queue)
    if run.named is not None and is_argument_error(run.named.snooze_error_in(run.fence)):
        has_changed = has_moved or (spec.payload, spec.content_type) != (due.payload, due.content_type)
        # A fallback worker that has connected since the rejection receives the run after the next one.
        return has_changed and (not ctx.fallbacks.list_serving(queue, spec.type) or _was_handed_over(ctx, run))
    return has_moved and not any(spec.type in each.types and queue in each.queues for each in ctx.sessions.values())


def _was_handed_over(ctx: ApplyContext, run: Task) -> bool:
    """Return whether the run's latest rejection has followed a handover (``durable/handover.py``)."""
    kinds = (row[history.ROW_KIND] for row, _size in history.read_rows_lazily(ctx.txn, run, is_reversed=True))
    return history.PAUSED in islice((kind for kind in kinds if kind != history.STALE), 2)
