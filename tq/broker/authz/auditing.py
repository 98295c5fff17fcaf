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
from tq.broker.core.requester import Asker
from tq.errors import Backpressure, NotLeader, TqError, from_wire
from tq.statemachine.access import audit
from tq.statemachine.commands import Audited, AuditNote, Command, Purge, Retry, RetryAlone
from tq.statemachine.decode import as_array

LINE_BYTES: Final = 256


@attrs.frozen(eq=False)
class Auditing:
    """``format``: the highest of an entry that was applied. ``refusal``: why none of a format may be written now
    (``Formats.refusal``)."""

    is_required: bool
    _propose: Propose
    _format: Callable[[], int]
    _refusal: Callable[[int], TqError | None]

    def propose(
        self, asker: Asker, command: Command, operations: int, size: int, done: Callable[[object, int], None]
    ) -> None:
        """Propose a command as ``Proposer.propose`` does, and record it in the audit log."""
        if command.format >= Audited.SINCE or self._is_on():
            if isinstance(command, Retry | RetryAlone | Purge):
                done = partial(self._record_items, asker, command, done)
            command, size = Audited(_by(asker), asker.peer, as_array(command)), size + LINE_BYTES
        self._propose(command, operations, size, done)

    def note(self, asker: Asker, what: str, facts: Mapping[str, object], then: Callable[[], None]) -> None:
        """A change that is no command: written down before it is begun, since the
        leader may go with it. then: begins it."""
        if self._is_on():
            note = AuditNote(_by(asker), asker.peer, what, [list(fact) for fact in facts.items()], "")
            self._propose(note, 1, LINE_BYTES, lambda _answer, _index: then())
        else:
            then()

    def amend(self, asker: Asker, what: str, facts: Mapping[str, object], code: str, then: Callable[[], None]) -> None:
        """Record that an audited change was rejected with error ``code``, then call ``then`` to respond."""
        if not self._is_on():
            then()
            return
        note = AuditNote(_by(asker), asker.peer, what, [*map(list, facts.items()), [audit.AMENDS, True]], code)
        try:
            self._propose(note, 1, LINE_BYTES, lambda _answer, _index: then())
        except (Backpressure, NotLeader):
            then()  # the caller needs its response even if the log cannot accept the note

    def _record_items(
        self, asker: Asker, command: Command, done: Callable[[object, int], None], answer: object, index: int
    ) -> None:
        """Record the tasks that a retry or purge rejected. The outcome is an error only if it rejected all of them."""
        items = answer if isinstance(answer, list) else []
        errors = [from_wire(error) for _state, error in items if error is not None]
        rejected = [error for error in errors if not error.retryable]  # the client sends the others again
        if not rejected:
            done(answer, index)
            return
        what, facts = audit.described(command)
        code = rejected[0].code if len(rejected) == len(items) else ""
        self.amend(asker, what, facts | {audit.REJECTED: len(rejected)}, code, partial(done, answer, index))

    def _is_on(self) -> bool:
        return self._format() >= Audited.SINCE or (self.is_required and self._refusal(Audited.SINCE) is None)


def _by(asker: Asker) -> str:
    return asker.principal.name
