"""The race behind ``first``, which waits for the earliest of several promises, tasks, signals and timers.

A race records only which candidate won. The winner's value is then read by an ordinary durable wait, which ends
immediately. A losing candidate therefore records and consumes nothing. A winning signal is reserved until it is read,
so that it cannot also win a concurrent race.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from tq.calls.effects import Effects
from tq.client.ids import to_bytes
from tq.durable.context import DurableContext
from tq.durable.history.entries import Entry
from tq.durable.operations.await_tasks import await_result
from tq.durable.operations.effects import flush_step_log
from tq.durable.operations.interfaces import HandleInterface
from tq.durable.operations.keys import digest
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.sleep import parse_until
from tq.durable.operations.waits import Source, TaskSource, watch
from tq.model import step_record
from tq.model.step_record import Kind, StepRecord

_NAME: Final = "first"
_TIMER: Final = b"timer"


class Reservation(Protocol):
    """Hides one signal in the mailbox from the task's other calls."""

    def reserve_peeked(self) -> int | None:
        """Reserve the signal that ended the wait and return its number, or return None if it is no longer available."""

    def reserve(self, number: int) -> bool:
        """Reserve the signal with this number, and return whether that succeeded."""

    def release(self) -> None:
        """Give up the reservation, unless the signal has been received."""


class Contender(NamedTuple):
    """A task or signal that ``first()`` waits for.

    Attributes:
        key: Identifies the candidate in the step key of the ``first()`` call.
        source: Reports when the task has finished or the signal has arrived, without consuming anything.
        read_value: The candidate's ordinary durable wait. It runs only for the winner, in the first run and in replays.
        reservation: Keeps a winning signal for ``read_value``. None for a task.
        on_loss: Is called if another candidate wins, or if the race is interrupted.
    """

    key: bytes
    source: Source
    read_value: Callable[[], Effects[Any]]
    reservation: Reservation | None = None
    on_loss: Callable[[], None] | None = None


class Timers(NamedTuple):
    """The timers of a ``first()`` call that can win: the shortest duration and the earliest absolute time.

    Each is ``(milliseconds, argument index)``, or None if the call has no such timer.
    """

    duration: tuple[int, int] | None
    absolute: tuple[int, int] | None


class _Lineup:
    """The identities of the candidates of a ``first()`` call, in the order of its arguments.

    An operator can assign a recorded race to a call with other candidates. The recorded index then means another
    candidate, so a record also has the identity of its winner.
    """

    def __init__(self, candidates: Sequence[Any], contenders: dict[int, Contender]) -> None:
        self._timer_indexes = [index for index in range(len(candidates)) if index not in contenders]
        keys = [digest(contenders[index].key) if index in contenders else _TIMER for index in range(len(candidates))]
        # The key omits the timers' values, so that a replay still finds the record after a duration was changed.
        self.key = digest(b"first\0", *keys)
        self._identities = keys
        for index in self._timer_indexes:
            for_ms, _until_ms = parse_until(candidates[index])
            self._identities[index] += str(for_ms).encode()

    def describe_winner(self, index: int) -> list[bytes]:
        """Return the ``winner`` field of the record of a race that the candidate at ``index`` has won."""
        return [self.key, self._identities[index]]

    def find_moved_winner(self, record: StepRecord) -> int | None:
        """Return the index that the winner of a race with other candidates has now, or None if it has none."""
        if not record.winner:  # 0.4.0 stored only the index.
            return None
        _key, identity = record.winner
        if identity in self._identities:
            return self._identities.index(identity)
        return self._timer_indexes[0] if identity.startswith(_TIMER) and len(self._timer_indexes) == 1 else None

    def can_use(self, entry: Entry) -> bool:
        """Return whether the entry is that of a race whose winner, if it has one, is among these candidates."""
        is_race = entry.first_record.name == _NAME and entry.first_record.kind in (Kind.TASKS, Kind.CUT)
        return is_race and (entry.step.kind is not Kind.RESULT or self.find_moved_winner(entry.step) is not None)

    def replay(self, operation: DurableOperation) -> int:
        """Return the index of the recorded winner, or raise the recorded error."""
        index: int = operation.replay()
        if self.key in operation.record.winner:
            return index
        moved = self.find_moved_winner(operation.record)
        return index if moved is None else moved


def race(
    context: DurableContext, candidates: Sequence[object], contenders: dict[int, Contender], timers: Timers
) -> Effects[tuple[int, Any]]:
    """Return the index and the value of the earliest candidate. ``contenders`` has those that are not timers."""
    step_log, lineup = context.ensure_step_log(), _Lineup(candidates, contenders)
    operation = DurableOperation(context, _NAME, lineup.key, int, can_use=lineup.can_use)
    reservations = {index: item.reservation for index, item in contenders.items() if item.reservation is not None}
    operation.decodes_signal = bool(reservations)
    winner: int | None = None
    try:
        # `is_recorded` is true if an earlier run recorded this call, even if it recorded only the start of the wait.
        is_recorded = yield from operation.begin()
        if operation.has_outcome:
            winner = lineup.replay(operation)
            # The earlier run may have ended before it received the signal.
            if winner in reservations and operation.record.signal_number is not None:
                reservations[winner].reserve(operation.record.signal_number)
        else:
            tasks = [item.source for item in contenders.values() if isinstance(item.source, TaskSource)]
            # If the caller is cancelled inside this block, these tasks are cancelled too.
            with step_log.waits.owning(*[task.id for task in tasks if task.is_own]):
                search = _find_winner(operation, contenders, timers, lineup, is_recorded=is_recorded)
                winner = yield from operation.perform(search)
        return winner, (yield from contenders[winner].read_value()) if winner in contenders else None
    finally:
        for reservation in reservations.values():
            reservation.release()
        for index, contender in contenders.items():
            if index != winner and contender.on_loss is not None:
                contender.on_loss()


def task_contender(context: DurableContext, handle: HandleInterface, *, is_own: bool) -> Contender:
    """Wrap a task for the race. With ``is_own``, the race submitted the task, which is cancelled with the caller."""
    if handle.error is not None:
        raise handle.error
    id = to_bytes("id", handle.id)
    return Contender(id, TaskSource(handle.app, id, is_own=is_own), partial(await_result, context, handle, None))


def _find_winner(
    operation: DurableOperation, contenders: dict[int, Contender], timers: Timers, lineup: _Lineup, *, is_recorded: bool
) -> Effects[int]:
    """Wait for the earliest candidate, and record and return its argument index.

    A replay (``is_recorded``) uses the recorded start time and timers, so the timers do not restart.
    """
    step_log, sources = operation.step_log, [contender.source for contender in contenders.values()]
    # `for_ms` is the duration and `until_ms` is the absolute time. If a replay's record lacks one of them, the
    # deadlines below use the current argument instead.
    for_ms = None if timers.duration is None else timers.duration[0]
    until_ms = None if timers.absolute is None else timers.absolute[0]
    if is_recorded:
        started_ms, for_ms, until_ms = operation.recorded_ms, operation.record.for_ms, operation.record.until_ms
    else:
        ids = [source.id for source in sources if isinstance(source, TaskSource)]
        # The task must not be suspended until the start of the wait is stored.
        with step_log.waits.working():
            if step_log.children is not None:
                step_log.children.record_wait(ids)
            operation.append(step_record.encode_tasks(operation.key, _NAME, ids, for_ms, until_ms, is_open=True))
            yield flush_step_log(step_log)
        started_ms = step_log.stored_ms
    # Each deadline is (time on the broker's clock, argument index of the timer).
    deadlines = (
        []
        if timers.duration is None
        else [(started_ms + (timers.duration[0] if for_ms is None else for_ms), timers.duration[1])]
    )
    if timers.absolute is not None:
        deadlines.append((timers.absolute[0] if until_ms is None else until_ms, timers.absolute[1]))

    def record_winner(source_index: int | None) -> Effects[int | None]:
        """Record and return the winner's argument index. ``source_index`` is None if a timer won.

        Return None if the winner is a signal that is no longer available, so that the race continues.
        """
        yield from ()  # `watch` requires a generator.
        index = min(deadlines)[1] if source_index is None else list(contenders)[source_index]
        extras: dict[str, Any] = {"winner": lineup.describe_winner(index)}
        if index in contenders and (reservation := contenders[index].reservation) is not None:
            extras["signal_number"] = reservation.reserve_peeked()
            if extras["signal_number"] is None:
                return None
        operation.record_result(index, **extras)
        return index

    winner = None
    while winner is None:
        winner = yield from watch(operation, sources, min(deadlines)[0] if deadlines else None, record_winner)
    return winner
