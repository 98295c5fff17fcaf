"""Finds the item that makes a whole batch fail, so that it cannot take its neighbours to the dead-letter queue.

An item whose batch has crashed, or has failed in a way that would make the item dead, returns to its position instead.
From then on it joins only batches of half the size. Only an item that ran alone is blamed for such a failure.

Rejected alternative: halving after every error, which multiplies the calls to a service that is down.
"""

from typing import Any, Final

from tq.model.enums import EventKind
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import emit, to_pending, to_scheduled

BATCH_LOST: Final = stored_text.BrokerError("WorkerLost", stored_text.BATCH_LOST())


def can_halve(task: Task) -> bool:
    """Return whether a running task has neighbours that may be to blame, and would run again if it were not."""
    return task.named is not None and task.named.batch_size > 1 and not task.is_cancelling


def halve(ctx: ApplyContext, task: Task, outcome: int | None, error: list[Any], delay_ms: int | None = None) -> None:
    """Release an item, which counts as neither an attempt nor a crash. Its history records the batch's error.

    ``delay_ms`` is how long to wait before the handler is called again, at its request or after its crash.
    """
    assert task.named is not None
    history.record(ctx, task, history.RELEASED, outcome, error)
    emit(ctx, EventKind.RELEASED, task)
    task.named.batch_max = (task.named.batch_size + 1) // 2
    task.attempt -= 1
    if delay_ms:
        task.named.snooze_ms = delay_ms  # The item then returns to its position.
        to_scheduled(ctx, task, Event.SNOOZE, ctx.time_ms + delay_ms)
    else:
        to_pending(ctx, task, Event.RELEASE, keeps_position=True)
