"""Changes that are written down: who wanted them, and from where. The line is in the entry with the change itself
(``tq/statemachine/access/audit.py``).

In an upgraded cluster it begins with the first entry of a format that has such lines, since that ends the way back to a
version that does not know them: with whatever needs that format, or when keys are asked for.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import attrs

from tq.broker.core.periodic import Propose
from tq.broker.core.requester import Requester
from tq.errors import Backpressure, NotLeader, TqError, from_wire
from tq.statemachine.access import audit
from tq.statemachine.commands import Audited, AuditNote, Command, Purge, Retry, RetryAlone
from tq.statemachine.decode import to_array

AUDIT_RECORD_BYTES: Final = 256


@attrs.frozen(eq=False)
class Auditor:
    """``format``: the highest of an entry that was applied. ``refusal``: why none of a format may be written now
    (``Formats.refusal``)."""

    is_required: bool
    _propose: Propose
    _applied_format: Callable[[], int]
    _check_format: Callable[[int], TqError | None]

    def propose(
        self, asker: Requester, command: Command, operations: int, size: int, done: Callable[[object, int], None]
    ) -> None:
        """Propose a command as ``Proposer.propose`` does, and record it in the audit log."""
        if command.format >= Audited.SINCE or self._is_enabled():
            if isinstance(command, Retry | RetryAlone | Purge):
                done = partial(self._record_rejected_items, asker, command, done)
            command, size = Audited(_actor_name(asker), asker.peer, to_array(command)), size + AUDIT_RECORD_BYTES
        self._propose(command, operations, size, done)

    def record(self, asker: Requester, what: str, facts: Mapping[str, object], then: Callable[[], None]) -> None:
        """A change that is no command: written down before it is begun, since the
        leader may go with it. then: begins it."""
        if self._is_enabled():
            note = AuditNote(_actor_name(asker), asker.peer, what, [list(fact) for fact in facts.items()], "")
            self._propose(note, 1, AUDIT_RECORD_BYTES, lambda _answer, _index: then())
        else:
            then()

    def record_rejection(
        self, asker: Requester, what: str, facts: Mapping[str, object], code: str, then: Callable[[], None]
    ) -> None:
        """Record that an audited change was rejected with error ``code``, then call ``then`` to respond."""
        if not self._is_enabled():
            then()
            return
        note = AuditNote(_actor_name(asker), asker.peer, what, [*map(list, facts.items()), [audit.AMENDS, True]], code)
        try:
            self._propose(note, 1, AUDIT_RECORD_BYTES, lambda _answer, _index: then())
        except (Backpressure, NotLeader):
            then()  # the caller needs its response even if the log cannot accept the note

    def _record_rejected_items(
        self, asker: Requester, command: Command, done: Callable[[object, int], None], answer: object, index: int
    ) -> None:
        """Record the tasks that a retry or purge rejected. The outcome is an error only if it rejected all of them."""
        items = answer if isinstance(answer, list) else []
        errors = [from_wire(error) for _state, error in items if error is not None]
        rejected = [error for error in errors if not error.retryable]  # the client sends the others again
        if not rejected:
            done(answer, index)
            return
        what, facts = audit.describe(command)
        code = rejected[0].code if len(rejected) == len(items) else ""
        self.record_rejection(asker, what, facts | {audit.REJECTED: len(rejected)}, code, partial(done, answer, index))

    def _is_enabled(self) -> bool:
        return self._applied_format() >= Audited.SINCE or (
            self.is_required and self._check_format(Audited.SINCE) is None
        )


def _actor_name(asker: Requester) -> str:
    return asker.principal.name
