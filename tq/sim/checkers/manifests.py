"""Checks that tasks receive and keep the options of the newest connected version of their app.

The simulated versions have one task type, and differ only in its published timeout.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from tq.errors import TqError
from tq.model.manifest import TaskDeclaration
from tq.model.task_spec import Spec, parse, parse_each
from tq.protocol.grants import decode_grants
from tq.sim.checkers.tasks import Violation
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine
from tq.statemachine.results import ApplyResult
from tq.store.txn import ReadTxn


class ManifestChecker:
    """A ``LogChecker`` for the published timeout of one task type.

    Attributes:
        seen: How often each case was checked, so that a test can assert that the run exercised it.
    """

    def __init__(self, type_: str) -> None:
        self.seen: Counter[str] = Counter()
        self._type = type_
        self._sessions: dict[int | None, set[bytes]] = {}  # By timeout, in the order in which they were introduced
        self._published_ms: int | None = None
        self._expected_ms: dict[bytes, int | None] = {}  # By task

    def check_entry(
        self, commands: Sequence[c.Command | TqError], applied: ApplyResult, machine: StateMachine, txn: ReadTxn
    ) -> Iterator[Violation]:
        for command, response in zip(commands, applied.responses, strict=True):
            if not isinstance(response, TqError):
                yield from self._follow(command, response)

    def _follow(self, command: c.Command | TqError, response: Any) -> Iterator[Violation]:
        match command:
            case c.ManifestDeclare(session, [row]):
                timeout_ms = parse(TaskDeclaration(*row).options or b"").timeout_ms
                self._sessions.setdefault(timeout_ms, set()).add(session)
                self._published_ms = next(reversed(self._sessions))
            case c.SessionClose(session):
                self._end(session)
            case c.SessionsEnd(sessions):
                for session in sessions:
                    self._end(session)
            case c.Submit(specs):
                for spec in parse_each(specs):
                    if isinstance(spec, Spec) and spec.type == self._type:
                        self._expected_ms.setdefault(spec.id, spec.timeout_ms or self._published_ms)
                        self.seen["filled"] += spec.timeout_ms is None and self._published_ms is not None
            case c.Claim():
                for grant in decode_grants(response):
                    id = parse(grant.spec).id
                    if grant.timeout_ms != (expected_ms := self._expected_ms.get(id, grant.timeout_ms)):
                        yield Violation("options", id.hex(), f"the timeout is {grant.timeout_ms}, not {expected_ms} ms")

    def _end(self, session: bytes) -> None:
        self._sessions = {ms: rest for ms, sessions in self._sessions.items() if (rest := sessions - {session})}
        self._published_ms = next(reversed(self._sessions), self._published_ms)
