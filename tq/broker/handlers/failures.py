"""FAILURES: what failed alike (``tq/statemachine/views/failures.py``). Whoever asks again soon gets the same answer."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import attrs

from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.protocol import messages as m
from tq.statemachine.views.failures import STEP_MS, FailureGroup, FailureSearch
from tq.system import Clock

CACHE_MS: Final = 5_000
TREND_BUCKETS: Final = 12
"""That are told: of the last hour."""


class FailureHandlers:
    def __init__(self, replica: Replica, clock: Clock) -> None:
        self._replica = replica
        self._clock = clock
        self._cached_search: FailureSearch | None = None
        self._cache_expires_ms = 0

    def list_failures(self, asker: Requester, message: m.Failures) -> None:
        self._replica.chunked_replies.reply(asker, message.rid, self._build_reply(asker, message))

    def _build_reply(self, asker: Requester, message: m.Failures) -> Iterator[None]:
        if self._cached_search is None or self._clock.monotonic_ms() >= self._cache_expires_ms:
            search = FailureSearch({} if self._cached_search is None else self._cached_search.next_cache)
            yield from search.run(self._replica.txn)
            self._cached_search, self._cache_expires_ms = search, self._clock.monotonic_ms() + CACHE_MS
        seen = asker.principal.queues
        now = self._clock.wall_ms() // STEP_MS
        rows = [_failure_row(one, now, message) for one in self._cached_search.groups.values() if one.queue in seen]
        rows.sort(key=lambda row: (-row["dead"], -row["retrying"], row["queue"], row["type"]))
        asker.send(m.FailuresReply(message.rid, self._replica.applied_index, rows, self._cached_search.is_complete))


def _failure_row(one: FailureGroup, now: int, request: m.Failures) -> dict[str, Any]:
    row = attrs.asdict(one)
    steps = row.pop("steps")
    if not request.compensated:
        del row["compensated"]
    return row | {"lately": [steps.get(step, 0) for step in range(now - TREND_BUCKETS + 1, now + 1)]}
