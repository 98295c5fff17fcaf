"""When a failed attempt runs again, or that it does not. Whole numbers only, so every node gets the same.

The wait before attempt n + 1 is ``min(cap, base × factor^(n − 1))``, give or take the jitter: a part of it, drawn by
the leader (``draw`` in the command) and mixed with the item's place in the command, so that the items of a batch do
not come back together.
"""

from __future__ import annotations

from typing import Final

from tq.model.enums import EventKind, Reason, State
from tq.model.task_spec import Retry
from tq.statemachine import stored_text
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import emit, read_spec, to_final, to_scheduled

EVENT_TEXT_CHARS_MAX: Final = 200  # of an error in an event; the history has it whole
_FRACTION_BITS: Final = 32
_MASK64: Final = (1 << 64) - 1
_DEFAULT_RETRY: Final = Retry()


def fail(
    entry: ApplyContext,
    task: Task,
    what: str,
    outcome: int | None,
    error: list[str],
    draw: int,
    place: int,
    *,
    final_reason: Reason = Reason.NONE,
    retry_after_ms: int | None = None,
) -> None:
    """A running attempt failed: again later, or dead. over: why there is no other attempt, whatever is left.
    ``retry_after_ms`` is taken as it is, without jitter."""
    history.record(entry, task, what, outcome, error)
    kind = EventKind.TIMED_OUT if what == history.TIMED_OUT else EventKind.FAILED
    error_type, message, _traceback = stored_text.reword_error(error, task.timeout_ms)
    emit(entry, kind, task, [error_type[:EVENT_TEXT_CHARS_MAX], message[:EVENT_TEXT_CHARS_MAX]])
    is_timed_out = what == history.TIMED_OUT
    if task.is_cancelling:
        to_final(entry, task, Event.FAIL, State.CANCELLED, is_timed_out=is_timed_out)
    elif final_reason:
        to_final(entry, task, Event.FAIL, State.DEAD, final_reason)
    elif task.attempt >= task.attempts_max:
        to_final(entry, task, Event.FAIL, State.DEAD, Reason.ATTEMPTS, is_timed_out=is_timed_out)
    else:
        if retry_after_ms is None:
            retry = _retry_policy(entry, task)
            retry_after_ms = jittered_ms(backoff_ms(retry, task.attempt), retry.jitter_milli, draw, place)
        to_scheduled(entry, task, Event.FAIL, entry.time_ms + retry_after_ms)


def is_possible_backoff(entry: ApplyContext, task: Task, attempt: int, wait_ms: int) -> bool:
    """Whether the task's own rules may have led to this wait after that attempt failed.

    What is read for it does not count for what the entry may read: nodes of the first release do not look, and must do
    the same with the commands behind this one.
    """
    read_bytes = entry.read_bytes
    retry = _retry_policy(entry, task)
    entry.read_bytes = read_bytes
    middle_ms = backoff_ms(retry, attempt)
    return abs(wait_ms - middle_ms) <= middle_ms * retry.jitter_milli // 1000


def _retry_policy(entry: ApplyContext, task: Task) -> Retry:
    if task.effective_options is not None:
        return task.effective_options.retry
    return read_spec(entry, task.id).retry if task.flags & t.OWN_RETRY else _DEFAULT_RETRY


def backoff_ms(retry: Retry, attempt: int) -> int:
    """The wait after the given counted attempt failed, without jitter."""
    cap = retry.cap_ms << _FRACTION_BITS
    wait = retry.base_ms << _FRACTION_BITS
    factor = retry.factor_milli
    for _ in range(attempt - 1):
        if wait >= cap:
            break
        longer = wait * factor // 1000
        if longer == wait:
            break
        wait = longer
    return min(wait, cap) >> _FRACTION_BITS


def jittered_ms(wait_ms: int, jitter_milli: int, draw: int, place: int) -> int:
    """``wait_ms`` ± up to ``jitter_milli`` thousandths of it."""
    spread = wait_ms * jitter_milli // 1000
    if not spread:
        return wait_ms
    return wait_ms - spread + mix_bits(draw, place) % (2 * spread + 1)


def mix_bits(draw: int, place: int) -> int:
    """64 bits that look unlike those of the next place (a multiply-and-shift finaliser)."""
    x = (draw + (place + 1) * 0x9E3779B97F4A7C15) & _MASK64
    x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & _MASK64
    x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & _MASK64
    return x ^ (x >> 31)
