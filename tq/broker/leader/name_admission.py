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
from tq.statemachine.apply import Machine
from tq.statemachine.commands import Audited, Command, Op, QueueSet, Submit, SubmitGroups
from tq.system import Clock

WAIT_MS: Final = 20_000
"""Less than clients do."""
WAITING_MAX: Final = 1_000
WAITING_BYTES_MAX: Final = 64 * limits.MIB
Done = Callable[[object, int], None]
Name = tuple[str, str]
"""``queues`` or ``types``, and which."""


@attrs.frozen(eq=False)
class Waiting:
    """search: once that one has ended, the log decides."""

    command: Command
    operations: int
    size: int
    done: Done
    search: int
    until_ms: int


class NewNames:
    """A ``Propose``."""

    def __init__(self, machine: Callable[[], Machine], clock: Clock, propose: Propose) -> None:
        self._machine = machine
        self._clock = clock
        self._propose = propose
        self._waiting: list[Waiting] = []
        self._coming: Counter[Name] = Counter()  # in commands that are not decided
        self._searches = 0  # that have begun

    def __call__(self, command: Command, operations: int, size: int, done: Done) -> None:
        """Raises Backpressure: too many wait."""
        if not self._are_scarce:
            self._propose(command, operations, size, done)
        elif not self._go(command, operations, size, done):
            if len(self._waiting) >= WAITING_MAX or size + sum(one.size for one in self._waiting) > WAITING_BYTES_MAX:
                raise _later()
            until_ms = self._clock.monotonic_ms() + WAIT_MS
            self._waiting.append(Waiting(command, operations, size, done, self._searches + 1, until_ms))

    def __bool__(self) -> bool:
        """Whether anything waits."""
        return bool(self._waiting)

    def search_begins(self) -> None:
        self._searches += 1

    def search_ended(self, *, is_last: bool = False) -> None:
        """is_last: there will be no other one, or not here."""
        waiting, self._waiting = self._waiting, []
        for one in waiting:
            try:
                if not self._go(
                    one.command, one.operations, one.size, one.done, is_last=is_last or one.search <= self._searches
                ):
                    self._waiting.append(one)
            except TqError as refusal:
                one.done(refusal, 0)

    def look(self) -> None:
        """Who has waited for too long asks again."""
        now_ms = self._clock.monotonic_ms()
        late = [one for one in self._waiting if one.until_ms <= now_ms]
        self._waiting = [one for one in self._waiting if one.until_ms > now_ms]
        for one in late:
            one.done(_later(), 0)

    @property
    def _are_scarce(self) -> bool:
        """A search takes a while, and so many names may come until its end."""
        return max(self._machine().names.values()) >= limits.NAMES_MAX * 4 // 5

    def _go(self, command: Command, operations: int, size: int, done: Done, *, is_last: bool = False) -> bool:
        """False: there is no room for it. is_last: the log shall say so."""
        machine = self._machine()
        new = {name for name in _names_in(command) if _is_new(machine, name)}
        for kind, count in machine.names.items():
            coming = sum(1 for name in new | self._coming.keys() if name[0] == kind)
            if coming and count + coming > limits.NAMES_MAX and not is_last:
                return False

        def decided(answer: object, index: int) -> None:
            self._coming -= Counter(new)
            done(answer, index)

        self._propose(command, operations, size, decided)
        self._coming.update(new)
        return True


def _is_new(machine: Machine, name: Name) -> bool:
    kind, text = name
    return (machine.number_of_queue(text) if kind == "queues" else machine.number_of_line(text)) is None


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


def _later() -> Backpressure:
    return Backpressure(
        f"the cluster has reached its limit of {limits.NAMES_MAX:,} queue or task type names and is reclaiming unused "
        "ones. Try again in a few seconds",
        retry_after=5,
    )
