"""Keeps a task that kills its worker from taking its neighbours to the dead-letter queue.

A *suspect* is a task that has reached ``crashes_max`` while its worker held other tasks. Instead of dying, suspects
take turns, so that the next crash points to one of them. A *turn* ends with the suspect's run, or when that run has
lasted twice as long as the one that was lost. Other tasks are assigned as usual, also to the same worker.

A waiting suspect is an ordinary scheduled task, which checks whether the turn is free whenever it becomes due. The
checks of all suspects are ``CHECK_INTERVAL_MS`` apart, so their cost does not grow with the number of suspects. The
only other state is one row, and no transition has to maintain it: a missing row or holder means that the turn is free.

Rejected alternatives:

- A concurrency limit of one. Its slot has no time limit, so a parent that waits for its child deadlocks.
- Fixed start times. A slow supervisor or a busy worker brings the suspects together again.
- Turns per queue or per lost worker. Suspects from different lines would meet on one worker.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from tq import limits
from tq.model import cbor
from tq.model.enums import State
from tq.statemachine import replay_only
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.attempts import history
from tq.statemachine.settings import Settings
from tq.statemachine.tasks.task import Event, Task
from tq.statemachine.tasks.transitions import load, reschedule, to_pending, to_scheduled
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

EXTRA_CRASHES_MAX: Final = 5
CHECK_INTERVAL_MS: Final = limits.SECOND_MS
FIRST_WAIT_MS_MAX: Final = limits.HOUR_MS


class _Turn(NamedTuple):
    holder: bytes | None = None
    expires_ms: int = 0  # The holder loses the turn at this time, even if it has not started.
    last_check_ms: int = 0  # The latest time for which a suspect's check has been scheduled.


class _LostRun(NamedTuple):
    fence: int = 0
    started_ms: int = 0
    ended_ms: int = 0
    is_reported: bool = False  # Whether the worker has reported the crash of a child process.


# ---- Blame ----


def may_spare(settings: Settings, task: Task) -> bool:
    """Return whether a running task's neighbours determine if it survives the loss of its worker."""
    extra_crashes = task.crashes + 1 - settings.crashes_max
    return settings.crashes_max > 1 and 0 <= extra_crashes < EXTRA_CRASHES_MAX


def find_spared(ctx: ApplyContext, tasks: Sequence[Task]) -> set[bytes]:
    """Return the IDs of a lost worker's tasks that get a turn instead of dying. Call this before counting the crash."""
    if ctx.state_format < replay_only.SUSPECTS_FORMAT:
        return set()
    candidates = {task.id for task in tasks if may_spare(ctx.settings, task)}
    if len(tasks) == 1 or not candidates:
        return set()
    culprit = _find_culprit(ctx, tasks)
    return candidates if culprit is None else candidates - {culprit.id}


def _find_culprit(ctx: ApplyContext, tasks: Sequence[Task]) -> Task | None:
    """Return the suspect in whose turn the worker was lost, unless another task is also a likely cause."""
    crashes_max = ctx.settings.crashes_max
    # The items of a batch are halved instead of counting crashes.
    crashed_before = [task for task in tasks if task.crashes or (task.named is not None and task.named.batch_max)]
    if any(task.crashes < crashes_max for task in crashed_before):
        return None
    *earlier, latest = sorted(crashed_before, key=lambda task: task.fence)
    if _turn_end_ms(ctx.txn, latest) <= ctx.time_ms:
        return None
    # A task that has outlasted its turn may only be slow to crash, so one crash beside it is not enough evidence.
    if earlier and latest.crashes == crashes_max:
        return None
    return latest if all(_turn_end_ms(ctx.txn, task) <= latest.started_ms for task in earlier) else None


# ---- Turns ----


def start_waiting(ctx: ApplyContext, task: Task) -> None:
    """Schedule the first check of a task that has just been spared."""
    to_scheduled(ctx, task, Event.CRASH, _reserve_check(ctx, ctx.time_ms + _wait_ms_max(ctx, task)))


def is_waiting(txn: ReadTxn, task: Task) -> bool:
    """Return whether a scheduled task is waiting because its latest run has crashed."""
    return task.crashes > 0 and _read_lost_run(txn, task).fence == task.fence


def needs_turn(txn: ReadTxn, task: Task) -> bool:
    """Return whether a waiting task is a suspect. After a crash of its own child process, it only waits one lease."""
    return not _read_lost_run(txn, task).is_reported


def on_due(ctx: ApplyContext, task: Task) -> None:
    """Queue a waiting suspect if the turn is free or it has waited too long. Otherwise schedule its next check."""
    if not needs_turn(ctx.txn, task):
        to_pending(ctx, task, Event.DUE, keeps_position=True)
        return
    turn, wait_ms_max = _read_turn(ctx.txn), _wait_ms_max(ctx, task)
    latest_start_ms = _read_lost_run(ctx.txn, task).ended_ms + wait_ms_max
    if _is_free(ctx, turn):
        _save_turn(ctx, turn._replace(holder=task.id, expires_ms=ctx.time_ms + wait_ms_max))
    elif ctx.time_ms < latest_start_ms:
        reschedule(ctx, task, _reserve_check(ctx, latest_start_ms))
        return
    # At the end of the queue, every turn would have to wait for the whole backlog.
    to_pending(ctx, task, Event.DUE, keeps_position=True)


def _is_free(ctx: ApplyContext, turn: _Turn) -> bool:
    holder = None if turn.holder is None else load(ctx, turn.holder)
    # A manual retry and the progress of a durable task reset the crash count.
    if holder is None or not holder.crashes or turn.expires_ms <= ctx.time_ms:
        return True
    if holder.state is State.RUNNING:
        return _turn_end_ms(ctx.txn, holder) <= ctx.time_ms
    return holder.state is not State.PENDING


def _reserve_check(ctx: ApplyContext, latest_ms: int) -> int:
    """Return the time of a suspect's next check, which follows those of all other suspects."""
    turn = _read_turn(ctx.txn)
    check_ms = max(turn.last_check_ms, ctx.time_ms) + CHECK_INTERVAL_MS
    if check_ms > latest_ms:
        return latest_ms
    _save_turn(ctx, turn._replace(last_check_ms=check_ms))
    return check_ms


def _wait_ms_max(ctx: ApplyContext, task: Task) -> int:
    """Return how long a suspect may wait, or make others wait. It doubles with each crash, to separate long tasks."""
    extra_crashes = task.crashes - ctx.settings.crashes_max  # The setting may have changed since the crash.
    return FIRST_WAIT_MS_MAX << min(max(extra_crashes, 0), EXTRA_CRASHES_MAX)


def _turn_end_ms(txn: ReadTxn, task: Task) -> int:
    """Return when a running suspect outlasts its turn. The lost run includes the time that it took to detect."""
    lost = _read_lost_run(txn, task)
    return task.started_ms + 2 * (lost.ended_ms - lost.started_ms)


def _read_lost_run(txn: ReadTxn, task: Task) -> _LostRun:
    """Return the latest run that crashed, or an empty run if the history no longer has one."""
    for row, _size in history.read_rows_lazily(txn, task, is_reversed=True):
        if row[history.ROW_KIND] == history.CRASHED:
            is_reported = row[history.ROW_ERROR] is not None
            return _LostRun(row[history.ROW_FENCE], row[history.ROW_STARTED_MS], row[history.ROW_ENDED_MS], is_reported)
    return _LostRun()


def _read_turn(txn: ReadTxn) -> _Turn:
    raw = txn.get(Table.META, keys.SUSPECT_TURN)
    return _Turn() if raw is None else _Turn(*cbor.loads(raw))


def _save_turn(ctx: ApplyContext, turn: _Turn) -> None:
    ctx.txn.put(Table.META, keys.SUSPECT_TURN, cbor.dumps(list(turn)))
