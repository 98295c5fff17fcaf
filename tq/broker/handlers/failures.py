"""The handler for FAILURES, which groups failed tasks by their error. The result is cached for a few seconds."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import attrs

from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.broker.stats.counters import Statistics
from tq.broker.stats.dead_runs import count_latest_runs
from tq.protocol import messages as m
from tq.statemachine.views.failures import STEP_MS, FailureGroup, FailureSearch
from tq.system import Clock

CACHE_MS: Final = 5_000
IMMEDIATE_REFRESH_TASKS_MAX: Final = 200
"""A search of this many tasks is cheap enough to repeat after any change, so a small queue or a test sees no delay."""
TREND_BUCKETS: Final = 12
"""The number of time buckets in each row's trend. Together they cover the last hour."""


class FailureHandlers:
    def __init__(self, replica: Replica, statistics: Statistics, clock: Clock) -> None:
        self._statistics = statistics
        self._replica = replica
        self._clock = clock
        self._cached_search: FailureSearch | None = None
        self._cache_expires_ms = self._cached_index = 0

    @handles(m.Failures)
    def list_failures(self, requester: Requester, message: m.Failures) -> None:
        """Reply with the failed tasks, grouped by error."""
        self._replica.chunked_replies.reply(requester, message.rid, self._build_reply(requester, message))

    def _build_reply(self, requester: Requester, message: m.Failures) -> Iterator[None]:
        """Send the failures in the visible queues. The search is expensive, so it yields and its result is cached."""
        if self._cached_search is None or self._is_outdated(self._cached_search):
            # Reuse what the previous search read about each task, so that unchanged tasks are not read again.
            known_failures = {} if self._cached_search is None else self._cached_search.next_cache
            search, index = FailureSearch(known_failures), self._replica.applied_index
            yield from search.run(self._replica.txn)
            yield from count_latest_runs(self._replica.txn, search.groups.values())
            now_ms = self._replica.log_time.now_ms()
            self._statistics.completions.mark_only_rollbacks(self._replica.machine, search.groups.values(), now_ms)
            self._cached_search, self._cache_expires_ms = search, self._clock.monotonic_ms() + CACHE_MS
            self._cached_index = index
        visible = requester.principal.queues
        current_bucket = self._clock.wall_ms() // STEP_MS
        rows = [
            _failure_row(group, current_bucket, message)
            for group in self._cached_search.groups.values()
            if group.queue in visible
        ]
        rows.sort(key=lambda row: (-row["dead"], -row["retrying"], row["queue"], row["type"]))
        requester.send(m.FailuresReply(message.rid, self._replica.applied_index, rows, self._cached_search.is_complete))

    def _is_outdated(self, search: FailureSearch) -> bool:
        is_cheap = len(search.next_cache) <= IMMEDIATE_REFRESH_TASKS_MAX
        has_changed = self._cached_index < self._replica.applied_index
        return (is_cheap and has_changed) or self._clock.monotonic_ms() >= self._cache_expires_ms


def _failure_row(group: FailureGroup, current_bucket: int, request: m.Failures) -> dict[str, Any]:
    """Build the response row for a group of tasks that failed with the same error.

    The group counts its failures in time buckets of equal length, in the field ``steps``. The row replaces that field
    with ``lately``, a list of the last ``TREND_BUCKETS`` counts, oldest first. Newer fields are included only if the
    client requested them.
    """
    row = attrs.asdict(group, recurse=False)
    del row["members"], row["unique_hashes"], row["steps"], row["handled_steps"]
    buckets = range(current_bucket - TREND_BUCKETS + 1, current_bucket + 1)
    row["lately"] = [group.steps.get(bucket, 0) for bucket in buckets]
    row["is_retry_unsafe"] = group.held_keys > 0 and not request.handled
    if not request.compensated:
        del row["compensated"]
    if not request.differing:
        del row["differing"], row["other_message"]
    if not request.overtaken:
        del row["overtaken"], row["compensations"], row["latest_runs"], row["rolled_back"], row["has_only_rollbacks"]
    if not request.is_retry_unsafe:
        del row["is_retry_unsafe"]
    if request.handled:
        row["lately_handled"] = [group.handled_steps.get(bucket, 0) for bucket in buckets]
        row["needs_key_filter"] = bool(group.unique_hashes)
    else:
        del row["handled"], row["held_keys"]
    return row
