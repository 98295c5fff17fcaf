"""New names of queues and types: what needs some waits while there is no room for them, and those that nothing has any
more are given back for it (``broker/leader/services/interning_gc.py``). It is refused only if that made no room.

Rejected: to try again what the log has refused (a batch that was accepted in part is not sent twice).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

import attrs

from tq import limits
from tq.broker.core.periodic import Propose
from tq.errors import Backpressure, TqError
from tq.model.task_spec import parse
from tq.statemachine.apply import StateMachine
from tq.statemachine.commands import Audited, Command, Op, QueueSet, Submit, SubmitGroups
from tq.system import Clock

WAIT_TIMEOUT_MS: Final = 20_000
"""Less than clients do."""
WAITING_MAX: Final = 1_000
WAITING_BYTES_MAX: Final = 64 * limits.MIB
Done = Callable[[object, int], None]
Name = tuple[str, str]
"""``queues`` or ``types``, and which."""


@attrs.frozen(eq=False)
class WaitingCommand:
    """search: once that one has ended, the log decides."""

    command: Command
    operations: int
    size: int
    done: Done
    required_sweep: int
    deadline_ms: int


class NameAdmission:
    """A ``Propose``."""

    def __init__(self, machine: Callable[[], StateMachine], clock: Clock, propose: Propose) -> None:
        self._machine = machine
        self._clock = clock
        self._propose = propose
        self._waiting: list[WaitingCommand] = []
        self._pending_names: Counter[Name] = Counter()  # in commands that are not decided
        self._sweeps_started = 0  # that have begun

    def __call__(self, command: Command, operations: int, size: int, done: Done) -> None:
        """Raises Backpressure: too many wait."""
        if not self._is_near_limit:
            self._propose(command, operations, size, done)
        elif not self._try_propose(command, operations, size, done):
            if len(self._waiting) >= WAITING_MAX or size + sum(one.size for one in self._waiting) > WAITING_BYTES_MAX:
                raise _name_limit_error()
            until_ms = self._clock.monotonic_ms() + WAIT_TIMEOUT_MS
            self._waiting.append(WaitingCommand(command, operations, size, done, self._sweeps_started + 1, until_ms))

    def __bool__(self) -> bool:
        """Whether anything waits."""
        return bool(self._waiting)

    def on_sweep_started(self) -> None:
        self._sweeps_started += 1

    def on_sweep_finished(self, *, is_last: bool = False) -> None:
        """is_last: there will be no other one, or not here."""
        waiting, self._waiting = self._waiting, []
        for one in waiting:
            try:
                if not self._try_propose(
                    one.command,
                    one.operations,
                    one.size,
                    one.done,
                    is_last=is_last or one.required_sweep <= self._sweeps_started,
                ):
                    self._waiting.append(one)
            except TqError as refusal:
                one.done(refusal, 0)

    def reject_expired(self) -> None:
        """Who has waited for too long asks again."""
        now_ms = self._clock.monotonic_ms()
        late = [one for one in self._waiting if one.deadline_ms <= now_ms]
        self._waiting = [one for one in self._waiting if one.deadline_ms > now_ms]
        for one in late:
            one.done(_name_limit_error(), 0)

    @property
    def _is_near_limit(self) -> bool:
        """A search takes a while, and so many names may come until its end."""
        return max(self._machine().name_counts.values()) >= limits.NAMES_MAX * 4 // 5

    def _try_propose(self, command: Command, operations: int, size: int, done: Done, *, is_last: bool = False) -> bool:
        """False: there is no room for it. is_last: the log shall say so."""
        machine = self._machine()
        new = {name for name in _names_in(command) if _is_new(machine, name)}
        for kind, count in machine.name_counts.items():
            coming = sum(1 for name in new | self._pending_names.keys() if name[0] == kind)
            if coming and count + coming > limits.NAMES_MAX and not is_last:
                return False

        def decided(answer: object, index: int) -> None:
            self._pending_names -= Counter(new)
            done(answer, index)

        self._propose(command, operations, size, decided)
        self._pending_names.update(new)
        return True


def _is_new(machine: StateMachine, name: Name) -> bool:
    kind, text = name
    return (machine.queue_number(text) if kind == "queues" else machine.lane_number(text)) is None


def _names_in(command: Command) -> Iterator[Name]:
    match command:
        case Submit(specs=specs) | SubmitGroups(specs=specs):
            for raw in specs:
                try:
                    task = parse(raw)
                except TqError:
                    continue  # the log says what is wrong
                yield "queues", task.queue
                yield "types", task.type
        case QueueSet(queue=queue):
            yield "queues", queue
        case Audited(command=[Op.QUEUE_SET, _operation, str(queue), *_rest]):
            yield "queues", queue


def _name_limit_error() -> Backpressure:
    return Backpressure(
        f"the cluster has reached its limit of {limits.NAMES_MAX:,} queue or task type names and is reclaiming unused "
        "ones. Try again in a few seconds",
        retry_after=5,
    )
