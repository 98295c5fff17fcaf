"""Definitions of the options for schedules, API keys and queues. ``task_options.py`` has those for tasks.

Each row defines a command-line option, its help text, and the limits that all entry points enforce. Every ``tq --help``
loads this module, so it imports only limits and enums.
"""

from typing import Final

from tq import limits
from tq.model.enums import MISFIRES, OVERLAPS
from tq.model.task_options import Choice, Duration, Field, Integer, Timestamp

SCHEDULE: Final = (
    Field(
        "overlap",
        "",
        "What to do if the previous run is unfinished: skip the new run, queue it, cancel the previous run, "
        "or allow both.",
        Choice(OVERLAPS),
    ),
    Field(
        "misfire",
        "",
        "Which missed runs to catch up on: the latest (once), none (skip), or up to 100 (all). "
        "With all, also pass --overlap allow, so that the runs do not skip each other.",
        Choice(MISFIRES),
    ),
    Field(
        "grace", "DURATION", "How late a run can be submitted before it counts as missed.", Duration(0), default="1m"
    ),
    Field("jitter", "DURATION", "Maximum random delay for each run.", Duration(0, limits.DAY_MS)),
    Field(
        "start",
        "DURATION|TIME",
        "Do not run before this time. Give an ISO 8601 timestamp or a duration from now.",
        Timestamp(),
    ),
    Field(
        "end",
        "DURATION|TIME",
        "Do not run after this time. Give an ISO 8601 timestamp or a duration from now.",
        Timestamp(),
    ),
)
"""The options of a schedule, in addition to its expression and time zone."""

KEY: Final = (
    Field(
        "queues",
        "PATTERN",
        "Restrict the key to this queue, or to queues that match a pattern such as 'mail.*'. Can be repeated.",
        flag="queue",
        is_repeatable=True,
    ),
    Field("expires_in", "DURATION", "Expire the key after this duration, such as 90d.", Duration(), flag="expires"),
    Field(
        "rate",
        "N/s",
        "Limit the key's task submissions and other requests to this rate on each node, such as 500/s.",
        Integer(1, limits.KEY_RATE_MAX),
    ),
)

_CONCURRENCY: Final = Integer(1, limits.CONCURRENCY_MAX)
QUEUE: Final = (
    Field(
        "max_length",
        "N|default",
        "Maximum number of queued tasks. Further submissions are rejected with QUEUE_FULL.",
        Integer(),
    ),
    Field(
        "timeout",
        "DURATION|default",
        "Default maximum run time of each attempt, for tasks that do not set their own.",
        Duration(),
        flag="attempt-timeout",
    ),
    Field(
        "expires_in",
        "DURATION|default",
        "Expire tasks that have not started within this time, unless they set their own expiry.",
        Duration(),
    ),
    Field(
        "result_ttl",
        "DURATION|default",
        "How long to keep results, for tasks that do not set their own result TTL.",
        Duration(0),
    ),
    Field(
        "retry",
        "N|default",
        "Maximum number of attempts, including the first, for tasks without their own retry policy.",
        flag="max-attempts",
    ),
    Field(
        "finished_keep",
        "DURATION|default",
        "How long to keep completed, cancelled, expired and skipped tasks.",
        Duration(0),
        flag="keep-finished",
    ),
    Field(
        "dead_keep",
        "DURATION|default",
        "How long to keep dead (permanently failed) tasks.",
        Duration(0),
        flag="keep-dead",
    ),
    Field(
        "concurrency",
        "N|default",
        "Maximum number of the queue's tasks that run concurrently, across all workers.",
        _CONCURRENCY,
    ),
    Field("rate", "RATE|default", "Maximum rate at which the queue's tasks start, such as 100/s or 5/m."),
    Field(
        "key_concurrency",
        "N|default",
        "Maximum number of tasks that run concurrently for each concurrency key.",
        _CONCURRENCY,
    ),
    Field("key_rate", "RATE|default", "Maximum rate at which tasks start for each rate key, such as 100/s or 5/m."),
    Field(
        "wait_max",
        "DURATION|default",
        "Prevent starvation. While a task has been pending for longer than this, "
        "every tenth assignment goes to the longest-pending task, regardless of priority.",
        Duration(),
        flag="max-wait",
    ),
)
