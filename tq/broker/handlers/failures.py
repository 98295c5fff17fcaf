"""FAILURES: what failed alike (``tq/statemachine/views/failures.py``). Whoever asks again soon gets the same answer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import attrs

from tq.broker.core.requester import Asker
from tq.broker.replica.replica import Replica
from tq.protocol import messages as m
from tq.statemachine.views.failures import STEP_MS, Failures, Search
from tq.system import Clock

KEEP_MS: Final = 5_000
STEPS: Final = 12
"""That are told: of the last hour."""


class FailureRequests:
    def __init__(self, replica: Replica, clock: Clock) -> None:
        self._replica = replica
        self._clock = clock
        self._last: Search | None = None
        self._until_ms = 0

    def failures(self, asker: Asker, message: m.Failures) -> None:
        self._replica.sliced_answers.answer(asker, message.rid, self._answer(asker, message))

    def _answer(self, asker: Asker, message: m.Failures) -> Iterator[None]:
        if self._last is None or self._clock.monotonic_ms() >= self._until_ms:
            search = Search({} if self._last is None else self._last.read)
            yield from search.run(self._replica.txn)
            self._last, self._until_ms = search, self._clock.monotonic_ms() + KEEP_MS
        seen = asker.principal.queues
        now = self._clock.wall_ms() // STEP_MS
        rows = [_row(one, now, message) for one in self._last.found.values() if one.queue in seen]
        rows.sort(key=lambda row: (-row["dead"], -row["retrying"], row["queue"], row["type"]))
        asker.send(m.FailuresReply(message.rid, self._replica.applied_index, rows, self._last.is_whole))


def _row(one: Failures, now: int, request: m.Failures) -> dict[str, Any]:
    row = attrs.asdict(one)
    steps = row.pop("steps")
    if not request.compensated:
        del row["compensated"]
    return row | {"lately": [steps.get(step, 0) for step in range(now - STEPS + 1, now + 1)]}
