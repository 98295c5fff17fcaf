"""The rules of log formats before ``OLDEST_LIVE``, which apply only while a node replays an older release's entries.

Each constant is the first format with a current rule, and its docstring describes the *old* rule. Code tests
``ctx.state_format < replay_only.X`` as an exception, so you can skip those branches when you study current behaviour.

The old rules must stay exact, because the log records requests and not decisions. Under another rule, a claim would
grant other tasks, and the reports that follow it would be dropped as stale. Replicas would also differ, because each
has its checkpoint at another entry. Golden logs (``tests/integration/upgrade/logs``) pin the comparisons.

Only ``tq/statemachine`` imports this module. A released value never changes.
"""

from typing import Final

# ---- Format 4 (release 0.3.0) ----

WORKFLOW_RULES_FORMAT: Final = 4
"""The parts of a workflow were retained separately.

Parents did not list their dependents, and only a group's members were kept for the tasks that needed their results.
Groups ignored the retention settings of queues, and had neither aliases nor placeholders. Retrying a task that had
delegated ran its handler again.
"""
END_ERRORS_FORMAT: Final = 4
"""Error filters matched only the errors that a handler had raised, and not those such as WorkerLost."""

# ---- Format 5 (release 0.4.0) ----

DURABLE_FORMAT: Final = 5
"""No step record restricted its task to workers that check replays. The entry's format counts, and not the state's."""
REFERENCES_FORMAT: Final = 5
"""A step record did not retain the tasks and groups that it refers to."""
SLICED_STEP_COPY_FORMAT: Final = 5
"""A rerun copied the whole step history in one entry."""

# ---- Format 6 (release 0.5.0) ----

VALUES_FORMAT: Final = 6
"""A step record could not store a value. The entry's format counts, and not the state's."""
FAIR_LIMITS_FORMAT: Final = 6
"""Tasks that waited for a limit had no fair line of their own, and took their turns in the whole queue."""
COMPACT_TOMBSTONES_FORMAT: Final = 6
"""Every tombstone was a row with a timer, and did not record any queue."""
SMALL_SLICES_FORMAT: Final = 6
"""An entry had one large read budget, which cleanup shared, and fewer kinds of work counted toward it.

A bulk operation could not stop within a payload, and the header of a large task had no copy of its retry policy.
"""
RUN_REFERENCES_FORMAT: Final = 6
"""Only short step records added references. Continue-as-new and a purge deleted all of a task's references at once."""
KEYED_PROMISES_FORMAT: Final = 6
"""A promise with a key was not listed by its age, outlived its value, and left a tombstone unless a user purged it."""
PROMISE_GROUPS_FORMAT: Final = 6
"""A repeated group of promises could list its members in another order."""
SIGNAL_START_FORMAT: Final = 6
"""A signal-with-start submitted its task even if it was then rejected, and never moved to an existing key holder."""
UNDO_HOLD_FORMAT: Final = 6
"""A compensation could start while its step was still running."""
SCHEDULED_OPTIONS_FORMAT: Final = 6
"""A schedule's task was rejected if it had an option that is newer than the entry that submitted it."""
MESSAGE_CODES_FORMAT: Final = 6
"""The broker's error messages were stored as the fixed sentences of ``tq/model/legacy_text.py``."""

# ---- Format 7 (release 0.6.0) ----

NOTICES_FORMAT: Final = 7
"""A task that ended without a worker's verdict got no notice."""
MANIFESTS_FORMAT: Final = 7
"""The header that lists a task's explicit options had no meaning, and no manifest could change a task's queue."""
ACCUMULATED_LIMITS_FORMAT: Final = 7
"""A task's limits and those that a worker or a step added were rejected if one task could not declare them all."""
PAID_QUOTAS_FORMAT: Final = 7
"""A task paid its quotas again at every start."""
LIMITED_PREFETCH_FORMAT: Final = 7
"""Tasks with named limits or an order key were not prefetched, and got no refund if they were cancelled unstarted."""
RESUME_WAKES_FORMAT: Final = 7
"""Resuming a limit did not wake the calls that had paused it."""
FORMER_HOOKS_FORMAT: Final = 7
"""The former names of a hook were not stored."""
HIDDEN_HOOKS_FORMAT: Final = 7
"""A worker could replace or delete a hook that its API key may not see."""
HOOK_INPUTS_FORMAT: Final = 7
"""A task released the results that it had received when it completed, even if its hook had yet to run."""
CHILD_RETRIES_FORMAT: Final = 7
"""Retrying a durable task did not retry the children that were cancelled with it."""
SNOOZE_ERRORS_FORMAT: Final = 7
"""A limit stored neither the exception that paused it nor the number of its consecutive pauses."""
OFFERED_LIMITS_FORMAT: Final = 7
"""Only workers could declare limits."""

# ---- Format 8 (release 0.7.0) ----

REDACTED_FILTERS_FORMAT: Final = 8
"""The audit log and finished bulk operations stored the text of a payload filter."""
PURGE_MARKS_FORMAT: Final = 8
"""A task that was marked as purged still got its notice."""
SUSPECTS_FORMAT: Final = 8
"""Every task that reached ``crashes_max`` died, even if it had been running alongside other tasks."""
HOME_QUEUES_FORMAT: Final = 8
"""A stopped version did not record the queues that it had served."""
DECLARATION_EVICTION_FORMAT: Final = 8
"""Unused hooks and retired limits were never deleted to make room, so new ones were rejected once a table was full."""
GENERATED_FRAMES_FORMAT: Final = 8
"""An error's location could be a frame of code that a library has generated."""

# ---- Format 9 (release 0.8.0) ----

CLEANUP_FORMAT: Final = 9
"""``wait_for_cleanup`` had no effect, and the children that a task awaits were not indexed."""

# ---- Format 10 (release 0.9.0) ----

CHILD_HOLDS_FORMAT: Final = 10
"""A child's compensation did not wait if the broker ended the child's attempt, or once compensation had started."""
UNDONE_CHILDREN_FORMAT: Final = 10
"""A compensated child was not marked, and could be retried like any other task."""
TRACE_HEADERS_FORMAT: Final = 10
"""Trace headers counted in content hashes, and when a repeated submission was compared with the existing task."""
PUBLISHED_LIMITS_FORMAT: Final = 10
"""A published ``expires_in`` or ``deadline`` counted from the submission, even if it ended before the task was due."""

# ---- Format 11 (release 0.10.0) ----

GROUP_MIRRORS_FORMAT: Final = 11
"""A group that repeated the members of another in a different order got the other group's order."""
HELD_LIMITS_FORMAT: Final = 11
"""A hold replaced a compensation's own delay, and counted toward its ``expires_in`` and ``deadline``."""
QUEUE_EXPIRY_FORMAT: Final = 11
"""A queue's default ``expires_in`` counted from the submission, even if it ended before the task was due."""
HISTORY_RESERVE_FORMAT: Final = 11
"""A task that was retried after its step history was full got no more room."""
HANDLED_CHILDREN_FORMAT: Final = 11
"""A dead child was not marked as handled when the history of the parent that got past it was deleted."""
OWNERSHIP_FORMAT: Final = 11
"""Workflows had no record.

Only a task with step records listed its cancelled children, and restarted them regardless of its order key. A parent
that was being cancelled counted as retried. A group's new member could not depend on an unfinished group within it.
"""

# ---- Format 12 (release 0.11.0) ----

STOPPING_HOLDERS_FORMAT: Final = 12
"""A running task kept its unique key after a cancellation. A workflow that needed the key was rejected meanwhile."""
KEPT_START_FORMAT: Final = 12
"""A task that was retried with its workflow, group or parent lost its start time."""
RETRY_EXPIRY_FORMAT: Final = 12
"""A queue's default expiry could end during the delay of a manual retry."""
CANCELLED_HANDLERS_FORMAT: Final = 12
"""A workflow's retry also restored an error handler that was cancelled while the workflow continued."""

# ---- Format 13 (release 0.14.0) ----

PURGED_FAILURES_FORMAT: Final = 13
"""A group did not count its purged failures, so a retry was accepted even if it could restart nothing."""
CLEANING_HOLDERS_FORMAT: Final = 13
"""A task that was cleaning up was not listed under the unique key that it had released."""
PURGED_POLICY_FORMAT: Final = 13
"""A tombstone's content hash included the task's timeout, retry policy and result TTL."""
