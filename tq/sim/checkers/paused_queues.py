"""Checks that no task is leased to a worker from a paused queue (the ``paused`` rule).

The log position of a pause or resume is only known within bounds. It comes *after* every index that any client had
received before the request was sent. It comes *at or before* the index in its response, because a repeated operation
receives a later index than the one at which it took effect. Without a response, it may never have happened.

A queue is certainly paused from the latest possible index of the pause to the earliest possible index of a resume. A
resume that certainly preceded the pause is ignored. Grants in the same entry as the pause may precede it.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from math import inf

from tq.limits import FENCE_ORDINALS
from tq.sim.checkers.history_records import History, PauseChange, SeenIndex
from tq.sim.checkers.tasks import TaskHistory, Violation

Span = tuple[int, float, PauseChange]
"""An index range (exclusive start, inclusive end) in which a queue was certainly paused, and the pause request."""


def check_paused(history: History, tasks: dict[str, TaskHistory]) -> Iterator[Violation]:
    """Yield a violation for each task lease (grant) that was made while its queue was certainly paused."""
    if not any(setting.paused for setting in history.settings):
        return
    spans = _find_paused_spans(history)
    for id, task in tasks.items():
        for queue in {submit.queue for submit in task.submits}:
            for grant in task.grants:
                index = grant.fence // FENCE_ORDINALS
                for low, high, pause in spans[queue]:
                    if low < index <= high:
                        yield Violation(
                            "paused",
                            id,
                            f"the task was granted at index {index} from {queue!r}, which {pause.by} had paused by "
                            f"index {low}",
                        )


def _find_paused_spans(history: History) -> defaultdict[str, list[Span]]:
    """Return, for each queue, the ranges of log indexes in which it was certainly paused."""
    timeline = _IndexTimeline(history.seen)
    spans: defaultdict[str, list[Span]] = defaultdict(list)
    for pause in history.settings:
        if not pause.paused or pause.index is None:
            continue
        index_before = timeline.highest_before(pause.start)
        end_index = inf
        for other in history.settings:
            # Consider each resume of this queue that may have been applied after the pause, including those without a
            # response.
            if other.queue == pause.queue and not other.paused and (other.index is None or other.index > index_before):
                end_index = min(end_index, timeline.highest_before(other.start))
        if end_index > pause.index:
            spans[pause.queue].append((pause.index, end_index, pause))
    return spans


class _IndexTimeline:
    """The highest log index that any client had received, as a function of time."""

    def __init__(self, seen: list[SeenIndex]) -> None:
        ordered = sorted((response.end, response.index) for response in seen)
        self._response_times = [end for end, _ in ordered]  # When each response arrived, in order.
        self._highest_indexes = [0]  # Item N is the highest log index in the first N responses.
        for _, index in ordered:
            self._highest_indexes.append(max(self._highest_indexes[-1], index))

    def highest_before(self, time: int) -> int:
        """Return the highest log index in any response that was received before ``time``, or 0."""
        return self._highest_indexes[bisect_left(self._response_times, time)]
