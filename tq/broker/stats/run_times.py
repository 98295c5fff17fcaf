"""How long tasks of each type ran in the last hour.

Theory. Of what an entry completes only ids are noted, SAMPLES a type and look. Every few seconds these are looked up: a
task knows when it started and ended. So a lone request pays nothing for it, and a busy type no more than a rare one.
Kept are counts by duration, in steps of five minutes. Each node does so for itself, and who is asked takes for each
step the node that has seen most.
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
"""Of all queues together."""
SAMPLES: Final = 20
STEP_MS: Final = 300_000
STEPS: Final = 12
BUCKETS_PER_DOUBLING: Final = 4
"""So many durations are told apart before they double."""
SLOW_QUANTILE: Final = 0.95

_COMPLETED: Final = int(EventKind.COMPLETED)

QueueAndType = tuple[int, int]
"""Numbers of queue and type."""
StepHistograms = dict[int, dict[int, int]]
"""By step: how many took how long, by ``_place``."""


class RunTimes:
    def __init__(self) -> None:
        self._sampled_ids: dict[QueueAndType, list[bytes]] = {}
        self._steps: dict[QueueAndType, StepHistograms] = {}

    def sample(self, runs: Sequence[EventRun]) -> None:
        for kind, queue, type_, _extra, ids, _fences in runs:
            if kind == _COMPLETED:
                fresh = self._sampled_ids.get((queue, type_))
                if fresh is None:
                    if len(self._sampled_ids) == TYPES_MAX:
                        continue
                    fresh = self._sampled_ids[queue, type_] = []
                if len(fresh) < SAMPLES:
                    fresh.extend(islice(ids, SAMPLES - len(fresh)))

    def measure_samples(self, txn: Callable[[], ReadTxn]) -> Iterator[None]:
        """Look up what was noted. Yields after each type."""
        while self._sampled_ids:
            kind, ids = self._sampled_ids.popitem()
            for id in ids:
                raw = txn().get(Table.TASKS, id)
                task = None if raw is None else t.unpack(id, raw)
                if task is not None and task.started_ms and task.ended_ms >= task.started_ms:
                    self._add(kind, task.ended_ms // STEP_MS, task.ended_ms - task.started_ms)
            yield

    def _add(self, kind: QueueAndType, step: int, took_ms: int) -> None:
        steps = self._steps.get(kind)
        if steps is None:
            if len(self._steps) == TYPES_MAX:
                del self._steps[min(self._steps, key=lambda other: max(self._steps[other]))]
            steps = self._steps[kind] = {}
        counts = steps.setdefault(step, {})
        counts[_bucket_of(took_ms)] = counts.get(_bucket_of(took_ms), 0) + 1
        if len(steps) > STEPS:
            del steps[min(steps)]

    def on_state_replaced(self) -> None:
        """The state was replaced, and numbers may mean others."""
        self._sampled_ids.clear()
        self._steps.clear()

    def export(self, name: Callable[[QueueAndType], tuple[str, str]]) -> list[list[Any]]:
        """``[queue, type, [[step, [[place, count], …]], …]]`` each, for other nodes, too: messages have no maps by
        number. name: of queue and type."""
        return [
            [*name(kind), [[step, [[*pair] for pair in counts.items()]] for step, counts in steps.items()]]
            for kind, steps in self._steps.items()
        ]


def merge_run_times(nodes: Sequence[Mapping[str, Any]], now_ms: int) -> list[dict[str, Any]]:
    """What several nodes know, by queue and type. Those of older versions know nothing."""
    found: dict[tuple[str, str], StepHistograms] = {}
    last = now_ms // STEP_MS
    for node in nodes:
        for queue, type_, steps in node.get("run_times", ()):
            known = found.setdefault((queue, type_), {})
            for step, pairs in steps:
                counts = dict(pairs)
                if last - STEPS < step <= last and sum(counts.values()) > sum(known.get(step, {}).values()):
                    known[step] = counts
    return [_summarize(*kind, found[kind], last) for kind in sorted(found) if found[kind]]


def _summarize(queue: str, type_: str, steps: StepHistograms, last: int) -> dict[str, Any]:
    whole: Counter[int] = Counter()
    for counts in steps.values():
        whole.update(counts)
    trend = [_quantile(steps[step], 0.5) if step in steps else None for step in range(last - STEPS + 1, last + 1)]
    return {
        "queue": queue, "type": type_, "median_ms": _quantile(whole, 0.5), "slow_ms": _quantile(whole, SLOW_QUANTILE),
        "trend_ms": trend,
    }  # fmt: skip


def _quantile(counts: Mapping[int, int], share: float) -> int:
    """ms that this share of them took at most, as finely as it is counted."""
    left = share * sum(counts.values())
    for place in sorted(counts):
        left -= counts[place]
        if left <= 0:
            return round(2 ** ((place - 1) / BUCKETS_PER_DOUBLING)) if place else 0
    return 0


def _bucket_of(took_ms: int) -> int:
    return 0 if took_ms < 1 else 1 + round(math.log2(took_ms) * BUCKETS_PER_DOUBLING)
