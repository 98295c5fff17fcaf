"""The fields of the recent statistics that HISTORY returns for charts, and of each node's contribution to them.

The field names are part of the wire protocol. A node of another version may send more fields or fewer.
"""

from typing import Any, TypedDict


class NodeHistory(TypedDict, total=False):
    """One node's recent statistics, as it sends them to the node that merges them. A *step* is a time step."""

    first: int  # The number of the first step.
    last: int
    counts: list[list[int]]  # For each series, its value in each step from ``first`` to ``last``.
    marks: list[list[Any]]  # [time_ms, kind, facts] of each event to show on the charts, such as a new leader.
    lately: dict[str, list[int]]  # The submitted, completed and failed counts of the last minute, by queue.
    run_times: list[list[Any]]  # [queue, type, [[step, histogram], ...]]
    wait_times: list[list[Any]]  # The same form as ``run_times``.
    timings: list[list[Any]]  # [step, samples, wait histogram, run histogram]


class RunTimesRow(TypedDict):
    """The run and wait times of one task type over the last hour. ``slow`` means the 95th percentile."""

    queue: str
    type: str
    median_ms: int
    slow_ms: int
    trend_ms: list[int | None]  # The median in each step.
    wait_median_ms: int | None
    wait_slow_ms: int | None


class TimingsRow(TypedDict):
    """The wait and run time percentiles of the tasks that completed in one period."""

    since_ms: int
    length_ms: int
    tasks: int
    samples: int
    wait_ms: list[int] | None
    run_ms: list[int] | None


class ClusterHistory(TypedDict, total=False):
    """The response to HISTORY. Each series has one value for each step, or None if no node has counted that step."""

    step_ms: int
    first_ms: int
    submitted: list[int | None]
    completed: list[int | None]
    failed: list[int | None]  # Failed attempts.
    died: list[int | None]
    waiting: list[int | None]  # The number of pending tasks at the end of the step.
    oldest_ms: list[int | None]  # The age of the oldest ready task at the end of the step.
    marks: list[list[Any]]  # See ``NodeHistory``.
    lately: dict[str, list[int]]
    run_times: list[RunTimesRow]
    timings: list[TimingsRow]  # One row for each step in which tasks completed.
    timing_totals: list[TimingsRow]  # Longer periods that end now.
