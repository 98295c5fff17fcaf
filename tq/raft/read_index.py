"""Linearizable reads (ReadIndex). Each read waits until a majority confirms the leadership after the read arrived."""

from collections import deque

import attrs


@attrs.frozen
class ReadResult:
    """The result of a read. It may be served once ``index`` is applied. If ``index`` is None, leadership was lost."""

    ticket: int
    index: int | None


class ReadIndexQueue:
    """The reads that are waiting for a heartbeat round, and the results that have not been collected."""

    def __init__(self) -> None:
        self._last_ticket = 0
        # For each read: its identifying number (ticket), its commit index, and the heartbeat round that it waits for.
        self._waiting: deque[tuple[int, int, int]] = deque()
        self.results: list[ReadResult] = []

    def add(self, index: int, round_: int, confirmed_round: int) -> int:
        """Register a read at commit index ``index``, and return the ticket that identifies its result.

        The read completes once a majority has responded to heartbeat round ``round_``. ``confirmed_round`` is the
        latest round for which that has already happened.
        """
        self._last_ticket += 1
        if round_ <= confirmed_round:
            self.results.append(ReadResult(self._last_ticket, index))
        else:
            self._waiting.append((self._last_ticket, index, round_))
        return self._last_ticket

    def confirm(self, confirmed_round: int) -> None:
        """Complete the reads that wait for a heartbeat round up to ``confirmed_round``."""
        while self._waiting:
            ticket, index, round_ = self._waiting[0]
            if round_ > confirmed_round:
                break
            self._waiting.popleft()
            self.results.append(ReadResult(ticket, index))

    def fail_all(self) -> None:
        """Fail all waiting reads, because this node is no longer the leader."""
        self.results += [ReadResult(ticket, None) for ticket, _, _ in self._waiting]
        self._waiting.clear()

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    def take(self) -> list[ReadResult]:
        """Remove and return the results of completed reads."""
        results, self.results = self.results, []
        return results
