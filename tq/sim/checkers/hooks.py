"""Checks that no finished task loses its completion hook, by following the committed log.

    hook    Each time that a task finishes while its type is watched, exactly one hook is created for it. The task is
            not purged before that hook has completed.

In a simulation, one type is watched in all final states, all its workers declare the hook, and no hook is purged before
the retention phase.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from uuid import UUID

from tq.errors import TqError
from tq.model.enums import EventKind
from tq.model.hooks import read_watched_id
from tq.model.task_spec import parse
from tq.sim.checkers.tasks import Violation
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine
from tq.statemachine.results import ApplyResult
from tq.store.tables import Table
from tq.store.txn import ReadTxn

_END_EVENTS = (EventKind.COMPLETED, EventKind.CANCELLED, EventKind.EXPIRED, EventKind.DEAD)


class HookChecker:
    """A ``LogChecker`` for the hook of ``watched_type``, which has the type ``hook_type``.

    Attributes:
        seen: How often each case was checked, so that a test can assert that the run exercised it.
    """

    def __init__(self, watched_type: str, hook_type: str) -> None:
        self.seen: Counter[str] = Counter()
        self._watched_type, self._hook_type = watched_type, hook_type
        self._is_watched = False
        self._watched_ids: set[bytes] = set()
        # The number of hooks by watched ID. They differ if a task finishes in an entry that adds or removes the hook.
        self._required: Counter[bytes] = Counter()
        self._allowed: Counter[bytes] = Counter()
        self._created: Counter[bytes] = Counter()
        self._open_hooks: dict[bytes, bytes] = {}  # The watched ID of each hook that has yet to complete

    def check_entry(
        self, commands: Sequence[c.Command | TqError], applied: ApplyResult, _machine: StateMachine, txn: ReadTxn
    ) -> Iterator[Violation]:
        """Count the tasks that finish and the hooks that are created in an entry."""
        states = {self._is_watched}
        for command, response in zip(commands, applied.responses, strict=True):
            if isinstance(command, c.HooksDeclare | c.HooksRemove) and not isinstance(response, TqError):
                self._is_watched = isinstance(command, c.HooksDeclare) or (self._is_watched and not response)
                states.add(self._is_watched)
        for kind, id, *_ in applied.events:
            if kind == EventKind.CREATED and (raw := txn.get(Table.SPECS, id)) is not None:
                self._create(id, raw)
            elif kind in _END_EVENTS and id in self._watched_ids:
                self._required[id] += all(states)
                self._allowed[id] += any(states)
            elif kind in (EventKind.COMPLETED, EventKind.PURGED):
                self._open_hooks.pop(id, None)
                if self._created[id] < self._required[id] or id in self._open_hooks.values():
                    yield Violation("hook", id.hex(), "the task was purged before its hook had completed")

    def check_counts(self) -> Iterator[Violation]:
        """Compare the number of hooks with the number of times that each task finished, at the end of the log."""
        for id in sorted(self._watched_ids | self._created.keys()):
            if not self._required[id] <= self._created[id] <= self._allowed[id]:
                yield Violation("hook", id.hex(), f"it has {self._created[id]} hooks instead of {self._required[id]}")

    def _create(self, id: bytes, raw: bytes) -> None:
        spec = parse(raw)
        if spec.type == self._watched_type:
            self._watched_ids.add(id)
        elif spec.type == self._hook_type:
            self.seen["hook"] += 1
            watched_id = self._open_hooks[id] = UUID(read_watched_id(bytes(spec.payload))).bytes
            self._created[watched_id] += 1
