"""Lets a newer debounced task replace an older one that is waiting for a retry, whichever of them comes first.

The retry would only write a value that the newer task overwrites, and would delay that task for its whole backoff. A
task with steps or a checkpoint has done work that it must finish or undo, so the newer task waits for it.
"""

from tq.model.enums import Reason, State
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.durable import step_log
from tq.statemachine.log_formats import ORDERED_DEBOUNCE_FORMAT
from tq.statemachine.tasks import debounce
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import must_load, read_spec, to_final
from tq.statemachine.workflows.dependencies import retain_replacement


def on_backoff(ctx: ApplyContext, task: Task) -> None:
    """Replace a task whose backoff has just begun if a newer one is waiting. Otherwise, let the next one replace it."""
    is_candidate = task.flags & t.HAS_EXTENDED_OPTIONS and not step_log.has_work(ctx.txn, task)
    if not is_candidate or ctx.state_format < ORDERED_DEBOUNCE_FORMAT:
        return
    spec = read_spec(ctx, task.id)
    if spec.debounce is None:
        return
    holder_id = debounce.find_holder(ctx.txn, spec)
    if holder_id is None:
        debounce.replace_previous(ctx, spec)
    # Only a new task can take over a group's member. After a manual retry, the holder can be the older task.
    elif task.member is None and must_load(ctx, holder_id).created_ms >= task.created_ms:
        debounce.link_to_holder(ctx.txn, spec, task.id)
        cancel_replaced(ctx, task, holder_id)


def cancel_replaced(ctx: ApplyContext, task: Task, replacement_id: bytes) -> None:
    """Cancel a debounced task that another has replaced."""
    # The old task's dependents move to the new task later. Keep the new task from being purged until then.
    retain_replacement(ctx, replacement_id, task)
    to_final(ctx, task, Event.CANCEL, State.CANCELLED, Reason.REPLACED)
