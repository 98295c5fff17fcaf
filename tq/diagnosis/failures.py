"""Decides which groups of failed tasks are problems, and which of their tasks a retry should select."""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

from tq.diagnosis import rules
from tq.diagnosis.findings import Finding, Severity
from tq.diagnosis.templates import fill
from tq.model.enums import KEY_FREE
lazy from tq.client.models import FailureGroup, History, QueueInfo

FAILING_COUNT_MIN: Final = 10
FAILING_SHARE_MIN: Final = 0.1
"""A group is urgent if it has ``FAILING_COUNT_MIN`` recent failures and this share of its queue's attempts fail."""
OUTAGE_COUNT_MIN: Final = 100
OUTAGE_SHARE_MIN: Final = 0.9
"""Tolerated failures are an outage if this many tasks are retrying and this share of their queue's attempts fail."""
RECENT_INTERVALS: Final = 3
"""The number of five-minute intervals that count as recent."""


def check_failure_group(group: FailureGroup, history: History | None) -> Finding | None:
    """Return the finding for a group of tasks that failed with the same error, or None if it needs no attention.

    Failures that the application has handled or tolerates are not urgent, except in an outage. Rollbacks are no
    problem at all, unless their task type never completes. Only a busy queue has rates in ``history``.
    """
    _submitted, completed, failed = ({} if history is None else history.lately).get(group.queue) or (0.0, 0.0, 0.0)
    share = failed / (completed + failed) if failed else None
    recent_count = sum(group.lately[-RECENT_INTERVALS:]) - sum(group.lately_handled[-RECENT_INTERVALS:])
    is_failing = recent_count >= FAILING_COUNT_MIN and (share or 1.0) >= FAILING_SHARE_MIN  # Unknown counts as large.
    is_failing |= group.retrying >= OUTAGE_COUNT_MIN and (share or 0.0) >= OUTAGE_SHARE_MIN
    fields: dict[str, Any] = {
        "about": group.queue,
        "since": group.first_at,
        "error": group.error.rpartition(".")[2],
        "location": group.place or group.type,
        "share": share if is_failing else None,
    }
    if group.has_only_rollbacks:
        return rules.ONLY_ROLLBACKS.find(
            count=group.dead, type=group.type, rolled_back=group.rolled_back, example=group.example, **fields
        )
    if not (dead := group.dead - group.rolled_back):
        return rules.FAILING_TASKS.find(count=group.retrying, **fields) if is_failing else None
    fields |= {"dead": dead, "caveats": list_caveats([group], has_rollbacks=False)}
    fields["severity"] = Severity.URGENT if is_failing or group.compensations or group.latest_runs else None
    count, unsafe_count = group.dead - group.handled, group.held_keys + group.overtaken
    if count and count_retryable(group):
        return rules.DEAD_TASKS.find(count=max(1, count - unsafe_count), tasks=build_retry_filter(group), **fields)
    remedy = rules.RUN_DEAD_AGAIN if count and not unsafe_count else rules.REVIEW_DEAD
    return rules.DEAD_TASKS.find(count=count, remedy=remedy, group=build_group_filter(group), **fields)


def list_caveats(groups: Iterable[FailureGroup], *, has_rollbacks: bool = True) -> list[str]:
    """Return a sentence for each kind of dead task that is urgent, needs no action, or should not be retried."""
    counts: Counter[str] = Counter()
    for group in groups:
        counts.update(
            compensations=group.compensations,
            latest_runs=group.latest_runs,
            handled=group.handled - group.rolled_back,
            held_keys=group.held_keys,
            overtaken=group.overtaken,
            compensated=group.compensated - group.rolled_back,
        )
        if has_rollbacks:
            counts["only_rolled_back" if group.has_only_rollbacks else "rolled_back"] += group.rolled_back
    return [fill(text, {"count": counts[kind]}) for kind, text in rules.CAVEATS.items() if counts[kind] > 0]


def count_retryable(group: FailureGroup) -> int:
    return group.dead - group.compensated - group.held_keys - group.overtaken


def count_rollbacks(queues: Iterable[QueueInfo], groups: Iterable[FailureGroup] | None) -> dict[str, int]:
    """Return how many of each queue's dead tasks are rollbacks. The groups can be older than the queues' counts."""
    counts: Counter[str] = Counter()
    for group in groups or ():
        counts[group.queue] += group.rolled_back
    return {queue.name: min(queue.dead, counts[queue.name]) for queue in queues}


def build_retry_filter(group: FailureGroup) -> dict[str, str]:
    """Return the filter for a retry of a group, which gives no unique key a second holder."""
    return build_group_filter(group) | ({"unique_key": KEY_FREE} if group.needs_key_filter else {})


def build_group_filter(group: FailureGroup) -> dict[str, str]:
    """Return the task filter that selects a group: its queue, task type, error class and location, unless empty."""
    task_filter = {"queue": group.queue, "type": group.type, "error": group.error, "place": group.place}
    return {name: value for name, value in task_filter.items() if value}
