"""Generate docs/reference/defaults.md from ``tq/limits.py``. ``make pages`` runs this module."""

from pathlib import Path

from tq import limits
from tq.client.base import TIMEOUT_DEFAULT

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "defaults.md"
INTRODUCTION = """\
<!-- `make pages` generates this page with tests/tools/docs/defaults_reference.py. -->
# Defaults and size limits

A task's options override its [queue's settings](cli.md#tq-queues-set), which override the broker's
[configuration](configuration.md). You can change the defaults on this page, but not the limits.
"""
DURATION_UNITS = {"day": limits.DAY_MS, "hour": limits.HOUR_MS, "minute": limits.MINUTE_MS, "second": limits.SECOND_MS}


def duration(length_ms: int) -> str:
    """Format a duration in the largest unit that keeps it exact."""
    unit, unit_ms = next((unit, unit_ms) for unit, unit_ms in DURATION_UNITS.items() if length_ms % unit_ms == 0)
    count = length_ms // unit_ms
    return f"{count:,} {unit}{'' if count == 1 else 's'}"


def size(length_bytes: int) -> str:
    if length_bytes % limits.MIB == 0:
        return f"{length_bytes // limits.MIB} MiB"
    return f"{length_bytes / limits.KIB:g} KiB"


def table(heading: str, columns: tuple[str, ...], *rows: tuple[str | int, ...]) -> str:
    header, *body = [
        "| " + " | ".join(f"{cell:,}" if isinstance(cell, int) else cell for cell in row) + " |"
        for row in (columns, *rows)
    ]
    return "\n".join([f"## {heading}", "", header, "|---" * len(columns) + "|", *body, ""])


def task_defaults() -> str:
    return table(
        "Task defaults",
        ("Subject", "Default", "Set with"),
        ("Time limit of an attempt or a task", "None", "`timeout`, `deadline`, `expires_in`"),
        ("Attempts", limits.ATTEMPTS_DEFAULT, "`Retry(max_attempts=)`"),
        (
            "Attempts in a step's `Retry()`, in a `map` or after a step's final error",
            limits.ATTEMPTS_SHORT,
            "`Retry(max_attempts=)`",
        ),
        ("Attempts of a completion hook", limits.HOOK_ATTEMPTS_DEFAULT, "The hook's `retry`"),
        ("First backoff", duration(limits.BACKOFF_BASE_MS_DEFAULT), "`Retry(backoff_base=)`"),
        ("Growth of the backoff", f"{limits.BACKOFF_FACTOR_MILLI_DEFAULT / 1000:g} times", "`Retry(factor=)`"),
        ("Longest backoff", duration(limits.BACKOFF_CAP_MS_DEFAULT), "`Retry(cap=)`"),
        ("Jitter of the backoff", f"±{limits.BACKOFF_JITTER_MILLI_DEFAULT / 1000:.0%}", "`Retry(jitter=)`"),
        ("[Crashes](lifecycle.md#crashes) of a task", limits.CRASHES_MAX_DEFAULT, "`leases.crashes_max`"),
        ("Priority", limits.PRIORITY_DEFAULT, f"`priority`, from {limits.PRIORITY_MIN} to {limits.PRIORITY_MAX}"),
        ("Time to stop after a cancellation", duration(limits.CANCEL_GRACE_MS_DEFAULT), "`cancel(grace=)`"),
        ("Time to complete a promise", duration(limits.PROMISE_MS_DEFAULT), "`expires_in`"),
    )


def process_defaults() -> str:
    return table(
        "Client and worker defaults",
        ("Subject", "Default", "Set with"),
        ("Timeout of a request", duration(round(TIMEOUT_DEFAULT * 1000)), "`App(timeout=)`"),
        ("Slots of a worker", limits.WORKER_CONCURRENCY_DEFAULT, "`--concurrency`"),
        ("Prefetched tasks, at most", limits.WORKER_PREFETCH_DEFAULT, "`--ahead`"),
        ("Time to drain", duration(limits.DRAIN_MS_DEFAULT), "`--drain`"),
        ("Time until a blocked worker restarts", duration(limits.WORKER_BLOCKED_MS_DEFAULT), "`--max-blocked`"),
        ("Lease", duration(limits.LEASE_MS_DEFAULT), "`leases.lease_ms`"),
        ("Interval between heartbeats", duration(limits.HEARTBEAT_MS_DEFAULT), "`leases.heartbeat_ms`"),
    )


def retention_defaults() -> str:
    return table(
        "Retention defaults",
        ("Subject", "Default", "Set with"),
        ("Results", duration(limits.RESULT_TTL_MS_DEFAULT), "`result_ttl`, up to the task's own retention"),
        ("Finished tasks", duration(limits.FINISHED_KEEP_MS_DEFAULT), "`retention.finished_keep_ms`"),
        ("Number of finished tasks", limits.FINISHED_KEEP_TASKS_DEFAULT, "`retention.finished_keep_tasks`"),
        ("Dead tasks", duration(limits.DEAD_KEEP_MS_DEFAULT), "`retention.dead_keep_ms`"),
        ("Deduplication window", duration(limits.TOMBSTONE_KEEP_MS_DEFAULT), "`retention.tombstone_keep_ms`"),
    )


def size_limits() -> str:
    return table(
        "Size limits",
        ("Subject", "Limit"),
        ("A task's serialized arguments", size(limits.PAYLOAD_BYTES_MAX)),
        ("A result", size(limits.RESULT_BYTES_MAX)),
        ("An attempt's error, which is truncated beyond the limit", size(limits.ERROR_TEXT_BYTES_MAX)),
        ("A task's headers", size(limits.HEADERS_BYTES_MAX)),
        ("A task's tags", f"{limits.TAGS_MAX}, of {limits.TAG_CHARS_MAX} characters each"),
        ("The name of a task type, queue or worker", f"{limits.NAME_CHARS_MAX} characters"),
        ("An idempotency key or unique key", f"{limits.KEY_CHARS_MAX} characters"),
        ("A checkpoint", size(limits.CHECKPOINT_BYTES_MAX)),
        ("A task's stored values", f"{limits.TASK_VALUES_MAX}, of {size(limits.VALUE_BYTES_MAX)} each"),
        ("A step record", size(limits.STEP_LOG_ROW_BYTES_MAX)),
        ("A step history", f"{limits.STEP_LOG_ROWS_MAX:,} records and {size(limits.STEP_LOG_BYTES_MAX)}"),
        ("A signal", size(limits.SIGNAL_BYTES_MAX)),
        ("A task's unread signals", f"{limits.MAILBOX_SIGNALS_MAX:,} signals and {size(limits.MAILBOX_BYTES_MAX)}"),
        ("The task of a schedule", size(limits.CRON_TASK_BYTES_MAX)),
        ("One submission request", f"{limits.BATCH_TASKS_MAX:,} tasks and {size(limits.BATCH_BYTES_MAX)}"),
    )


def task_limits() -> str:
    return table(
        "Task and workflow limits",
        ("Subject", "Limit"),
        ("Attempts", limits.ATTEMPTS_MAX),
        ("Snoozes, after which a snooze counts as a failure", limits.SNOOZES_MAX),
        ("A delay, expiry or deadline", duration(limits.DURATION_MS_MAX)),
        ("Compensations of a task", limits.UNDOS_MAX),
        ("Dependencies of a task", limits.DEPENDS_ON_MAX),
        ("Members of a group", limits.GROUP_MEMBERS_MAX),
        ("Levels of nested groups", limits.GROUP_DEPTH_MAX),
        ("Further orders in which one group's members are submitted", limits.GROUP_ORDERS_MAX),
        ("Items in one call of a batch task", limits.BATCH_ITEMS_MAX),
        ("Limits of a task or step without a key", limits.SHARED_LIMITS_MAX),
        ("Limits of a task or step with a key", limits.KEYED_LIMITS_MAX),
    )


def cluster_limits() -> str:
    waiting = f"{limits.PROPOSER_QUEUE_COMMANDS_MAX:,} requests and {size(limits.PROPOSER_QUEUE_BYTES_MAX)}"
    return table(
        "Cluster limits",
        ("Subject", "Limit"),
        ("Voting nodes", limits.RAFT_VOTERS_MAX),
        ("Queues in use, and separately task types in use", limits.NAMES_MAX),
        ("Schedules", limits.CRONS_MAX),
        ("Schedules that one app declares with `@app.cron`", limits.CRONS_DECLARED_MAX),
        ("Named limits", limits.NAMED_LIMITS_MAX),
        ("Completion hooks", limits.HOOKS_MAX),
        ("API keys", limits.KEYS_MAX),
        ("Tasks that one worker holds", limits.SESSION_TASKS_MAX),
        ("Queues of one worker", limits.SESSION_QUEUES_MAX),
        ("Task types of one worker", limits.SESSION_TYPES_MAX),
        ("Writes that are waiting at the leader", waiting),
    )


def render() -> str:
    tables = (task_defaults, process_defaults, retention_defaults, size_limits, task_limits, cluster_limits)
    return "\n".join([INTRODUCTION, *(build() for build in tables)])


if __name__ == "__main__":
    PAGE.write_text(render(), "utf-8")
