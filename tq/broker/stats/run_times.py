"""Run time percentiles for each task type over the last hour.

When an entry completes tasks, only their IDs are recorded, up to ``SAMPLES`` per type between two measurements. Every
few seconds, their start and end times are read from the store. A single request therefore pays almost nothing, and a
busy type costs no more than a rare one.

Durations are kept as histograms in steps of five minutes. Each node samples independently. For each step, a query uses
the node with the most samples.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from tq.model.enums import EventKind
from tq.statemachine.event_batch import EventRun
from tq.statemachine.tasks import task as t
from tq.store.tables import Table
from tq.store.txn import ReadTxn

TYPES_MAX: Final = 100
"""The limit on tracked combinations of queue and type."""
SAMPLES: Final = 20
STEP_MS: Final = 300_000
STEPS: Final = 12
BUCKETS_PER_DOUBLING: Final = 4
"""The number of histogram buckets for each doubling of the duration."""
SLOW_QUANTILE: Final = 0.95

_COMPLETED: Final = int(EventKind.COMPLETED)

QueueAndType = tuple[int, int]
"""The numbers of a queue and a type."""
StepHistograms = dict[int, dict[int, int]]
"""For each time step, the number of samples in each duration bucket."""


class RunTimes:
    """Histograms of sampled task run times over the last hour, for each queue and task type."""

    def __init__(self) -> None:
        self._sampled_ids: dict[QueueAndType, list[bytes]] = {}
        self._steps: dict[QueueAndType, StepHistograms] = {}

    def sample(self, runs: Sequence[EventRun]) -> None:
        """Record the IDs of some of the tasks that an entry has completed."""
        for kind, queue, type_, _extra, ids, _fences in runs:
            if kind == _COMPLETED:
                sampled = self._sampled_ids.get((queue, type_))
                if sampled is None:
                    if len(self._sampled_ids) == TYPES_MAX:
                        continue
                    sampled = self._sampled_ids[queue, type_] = []
                if len(sampled) < SAMPLES:
                    sampled.extend(islice(ids, SAMPLES - len(sampled)))

    def measure_samples(self, get_txn: Callable[[], ReadTxn]) -> Iterator[None]:
        """Read the run times of the sampled tasks from the store, and add them to the histograms.

        The generator yields after each queue and task type, so that other work can run. The store's transaction may be
        replaced in the meantime, so ``get_txn`` returns the current one.
        """
        while self._sampled_ids:
            queue_and_type, ids = self._sampled_ids.popitem()
            for id in ids:
                raw = get_txn().get(Table.TASKS, id)
                task = None if raw is None else t.unpack(id, raw)
                if task is not None and task.started_ms and task.ended_ms >= task.started_ms:
                    period = task.ended_ms // STEP_MS  # The five-minute period in which the task ended.
                    self._add(queue_and_type, period, task.ended_ms - task.started_ms)
            yield

    def _add(self, kind: QueueAndType, step: int, duration_ms: int) -> None:
        """Add a run time to the histogram of one queue and task type (``kind``) for the five-minute period ``step``.

        If too many kinds are tracked, the least recently active one is dropped. Only the newest ``STEPS`` periods are
        kept.
        """
        steps = self._steps.get(kind)
        if steps is None:
            if len(self._steps) == TYPES_MAX:
                del self._steps[min(self._steps, key=lambda other: max(self._steps[other]))]
            steps = self._steps[kind] = {}
        counts = steps.setdefault(step, {})
        counts[_bucket_of(duration_ms)] = counts.get(_bucket_of(duration_ms), 0) + 1
        if len(steps) > STEPS:
            del steps[min(steps)]

    def on_state_replaced(self) -> None:
        """Discard all data, because queue and type numbers may have other meanings in the snapshot."""
        self._sampled_ids.clear()
        self._steps.clear()

    def export(self, names_of: Callable[[QueueAndType], tuple[str, str]]) -> list[list[Any]]:
        """Return the histograms as ``[queue, type, [[step, [[bucket, count], ...]], ...]]`` rows.

        The rows use lists because messages between nodes cannot contain maps with integer keys. ``names_of`` returns
        the names of a queue and a type.
        """
        return [
            [*names_of(kind), [[step, [[*pair] for pair in counts.items()]] for step, counts in steps.items()]]
            for kind, steps in self._steps.items()
        ]


def merge_run_times(nodes: Sequence[Mapping[str, Any]], now_ms: int) -> list[dict[str, Any]]:
    """Merge the run time histograms of several nodes into one summary row for each queue and task type.

    All nodes sample the same tasks, so their counts are not added. For each five-minute period of the last hour, the
    histogram with the most samples is used. Nodes that run an older version report no histograms.
    """
    merged: dict[tuple[str, str], StepHistograms] = {}
    current_step = now_ms // STEP_MS
    for node in nodes:
        for queue, type_, steps in node.get("run_times", ()):
            histograms = merged.setdefault((queue, type_), {})
            for step, pairs in steps:
                counts = dict(pairs)
                if current_step - STEPS < step <= current_step and sum(counts.values()) > sum(
                    histograms.get(step, {}).values()
                ):
                    histograms[step] = counts
    return [_summarize(*kind, merged[kind], current_step) for kind in sorted(merged) if merged[kind]]


def _summarize(queue: str, type_: str, steps: StepHistograms, last: int) -> dict[str, Any]:
    """Return a task type's median and p95 run time over the last hour, and its median for each five-minute period.

    ``steps`` maps the number of each period to its histogram. ``last`` is the current period.
    """
    total: Counter[int] = Counter()
    for counts in steps.values():
        total.update(counts)
    trend = [_quantile(steps[step], 0.5) if step in steps else None for step in range(last - STEPS + 1, last + 1)]
    return {
        "queue": queue, "type": type_, "median_ms": _quantile(total, 0.5), "slow_ms": _quantile(total, SLOW_QUANTILE),
        "trend_ms": trend,
    }  # fmt: skip


def _quantile(counts: Mapping[int, int], quantile: float) -> int:
    """Return a quantile of a histogram in milliseconds, at the precision of its buckets."""
    remaining = quantile * sum(counts.values())
    for bucket in sorted(counts):
        remaining -= counts[bucket]
        if remaining <= 0:
            return round(2 ** ((bucket - 1) / BUCKETS_PER_DOUBLING)) if bucket else 0
    return 0


def _bucket_of(duration_ms: int) -> int:
    """Return a duration's bucket in the logarithmic histogram. Bucket 0 is for durations below one millisecond."""
    return 0 if duration_ms < 1 else 1 + round(math.log2(duration_ms) * BUCKETS_PER_DOUBLING)
