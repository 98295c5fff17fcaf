"""What each node says of itself, asked of all when somebody wants to see the cluster.

A node that does not answer in time is shown as such: a status page that waits for a dead node is no help. Answers are
never kept; questions are numbered, so a late answer finds nobody.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from tq.broker.core.deadlines import Deadline, Deadlines
from tq.errors import InternalError
from tq.model import cbor

ASK: Final = 0  # [ASK, number]
ANSWER: Final = 1  # [TELL, number, status]
ASK_RECENT: Final = 2  # [ASK_RECENT, number, what]; goes to nodes that know it
ANSWER_RECENT: Final = 3  # [TELL_RECENT, number, answer]
WAIT_MS: Final = 1_000

Status = dict[str, Any]
Done = Callable[[dict[str, Status | None]], None]
"""Called once, with what each other node said; None for one that did not."""
Ask = Callable[[Done], None]


@attrs.define(eq=False)
class Question:
    done: Done
    answers: dict[str, Status | None]
    missing: set[str]
    deadline: Deadline | None = None


class Gather:
    def __init__(
        self,
        others: Sequence[str],
        send: Callable[[str, bytes], bool],
        own: Callable[[], Status],
        deadlines: Deadlines,
        on_report: Callable[[str, Status], None] = lambda _peer, _status: None,
        recent: Callable[[Any], Status] = lambda _what: {},
    ) -> None:
        """send: (peer, message), False if it cannot be. own: what this node reports of itself. on_report: called
        with each such answer when it comes. recent: what it has counted."""
        self._others = others
        self._send = send
        self._own = own
        self._deadlines = deadlines
        self._on_report = on_report
        self._recent = recent
        self._count = 0
        self._questions: dict[int, Question] = {}

    def ask(self, done: Done) -> None:
        self._ask([ASK], self._others, done)

    def ask_recent(self, what: Any, peers: Sequence[str], done: Done) -> None:
        self._ask([ASK_RECENT, what], peers, done)

    def _ask(self, words: list[Any], peers: Sequence[str], done: Done) -> None:
        self._count += 1
        number = self._count
        kind, *what = words
        message = cbor.dumps([kind, number, *what])
        asked = {peer for peer in peers if self._send(peer, message)}
        question = Question(done, dict.fromkeys(self._others), asked)
        if not asked:
            done(question.answers)
            return
        self._questions[number] = question
        question.deadline = self._deadlines.after(WAIT_MS, lambda: self._end(number))

    def received(self, peer: str, data: bytes) -> None:
        match cbor.loads(data):
            case [int(kind), int(number)] if kind == ASK:
                self._send(peer, cbor.dumps([ANSWER, number, self._own()]))
            case [int(kind), int(number), dict(status)] if kind == ANSWER:
                self._answered(peer, number, status, self._on_report)
            case [int(kind), int(number), what] if kind == ASK_RECENT:
                self._send(peer, cbor.dumps([ANSWER_RECENT, number, self._recent(what)]))
            case [int(kind), int(number), dict(answer)] if kind == ANSWER_RECENT:
                self._answered(peer, number, answer, _nothing)
            case other:
                raise InternalError(f"node {peer} sent an unrecognized status message: {str(other)[:80]!r}")

    def _answered(self, peer: str, number: int, status: Status, on_report: Callable[[str, Status], None]) -> None:
        question = self._questions.get(number)
        if question is None or peer not in question.missing:
            return
        on_report(peer, status)
        question.answers[peer] = status
        question.missing.discard(peer)
        if not question.missing:
            self._end(number)

    def _end(self, number: int) -> None:
        question = self._questions.pop(number)
        if question.deadline is not None:
            question.deadline.cancel()
        question.done(question.answers)


def _nothing(_peer: str, _answer: Status) -> None: ...
