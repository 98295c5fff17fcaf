"""Linearizable reads: each waits until a majority has confirmed, after it came, that this node still leads."""

from __future__ import annotations

from collections import deque

import attrs


@attrs.frozen
class ReadResult:
    """``index``: the read may be answered once that is applied. None: this node no more leads, ask again."""

    ticket: int
    index: int | None


class ReadIndexQueue:
    def __init__(self) -> None:
        self._last_ticket = 0
        self._waiting: deque[tuple[int, int, int]] = deque()  # ticket, index, round
        self._results: list[ReadResult] = []

    def add(self, index: int, round_: int, confirmed_round: int) -> int:
        """``index``: committed when the read came; ``round_``: that must be answered."""
        self._last_ticket += 1
        if round_ <= confirmed_round:
            self._results.append(ReadResult(self._last_ticket, index))
        else:
            self._waiting.append((self._last_ticket, index, round_))
        return self._last_ticket

    def confirm(self, confirmed_round: int) -> None:
        while self._waiting and self._waiting[0][2] <= confirmed_round:
            ticket, index, _ = self._waiting.popleft()
            self._results.append(ReadResult(ticket, index))

    def fail_all(self) -> None:
        self._results += [ReadResult(ticket, None) for ticket, _, _ in self._waiting]
        self._waiting.clear()

    @property
    def has_results(self) -> bool:
        return bool(self._results)

    def take(self) -> list[ReadResult]:
        ends, self._results = self._results, []
        return ends
