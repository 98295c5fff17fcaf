"""Error messages that the state machine stores, and the wording that users see instead.

These messages become part of the replicated state in three places: a task's attempt history, the saved response to a
retry or purge, and the record of a rejected compensation. Nodes of all versions must store identical bytes, so **the
first string of each pair below must never change**. The second string is used only for display and can be improved
freely.

Both strings are ``str.format`` templates with the same fields. Code that produces a message formats the stored
template, and code that returns stored text to a user calls ``reword`` or ``reword_error``.
"""

from __future__ import annotations

import re
from typing import Final

from tq.statemachine.duration_format import format_duration

_FIELD_PATTERNS: Final = {"id": "[0-9a-f]{32}", "holder": "[0-9a-f]{32}", "on": "[a-z]+", "state": "[a-z]+"}
"""Other fields match anything. A template has at most one of those, so matching takes linear time."""

_REWORDINGS: Final[list[tuple[re.Pattern[str], str]]] = []


def _define(stored: str, displayed: str) -> str:
    """Register the displayed wording of a stored template, and return the stored template."""
    # Build a regular expression that matches the stored text: each escaped `{field}` becomes a named group.
    pattern = re.sub(
        r"\\\{(\w+)\\\}", lambda field: f"(?P<{field[1]}>{_FIELD_PATTERNS.get(field[1], '.+')})", re.escape(stored)
    )
    _REWORDINGS.append((re.compile(pattern), displayed))
    return stored


# ---- Errors in a task's attempt history ------------------------------------------------------------------

TIMED_OUT: Final = "the attempt ran longer than its timeout_ms"
"""``reword_error`` handles this message separately, because it adds the task's timeout."""
TOO_MANY_SNOOZES: Final = _define(
    "snoozed {count} times already",
    "the task has reached the limit of {count} snoozes, so this snooze counts as a failed attempt",
)
NO_PROGRESS: Final = _define(
    "the function waits again, but not one of its runs asked for what the one before had waited for: its steps "
    "have other arguments each time. Say what they are known by: step(key=...)",
    "the task makes no progress because its steps have different arguments on every replay. Give each step a stable "
    "key with `step(key=...)`",
)
CONTINUE_TOO_LARGE: Final = (
    "cannot continue as new: the arguments or headers exceed their size limits. Store large data elsewhere and pass a "
    "reference to it"
)
WAIT_DEADLOCK: Final = _define(
    "the function would wait for ever: {deadlock}",
    "the task cannot wait because that would cause a deadlock: {deadlock}",
)
DELEGATED_TO_ITSELF: Final = _define(
    "the handler has left the task to itself: the unique or idempotency key of what it returned is its own",
    "the task cannot delegate to itself: the call that its handler returned has the task's own unique key or "
    "idempotency key. Use a different key",
)
DELEGATION_DEADLOCK: Final = _define(
    "the handler has left the task to {id}, and it would wait for ever: {deadlock}",
    "the task cannot delegate to {id} because that would cause a deadlock: {deadlock}",
)
DELEGATE_MISSING: Final = _define(
    "the handler has left the task to {id}, which is not there",
    "the task cannot delegate to {id}, which does not exist",
)

# The values of the field ``deadlock`` above.
ALREADY_WAITING: Final = _define("{id} waits for it already", "{id} is already waiting for this task")
ORDER_KEY_HELD: Final = _define(
    "{id} has the order key {key} of task {holder}, which keeps it until all that it waits for has ended: "
    "leave that key out there",
    "{id} needs the order key {key} of task {holder}, which holds the key while it waits. Remove the `order_key` "
    "from {id}",
)

# ---- Rejections in the saved response to a retry or purge ------------------------------------------------
# The broker hides tasks from restricted API keys by replacing "task ID" and "task ID, which ..." in these messages.
# A displayed message must therefore not mention another task in any other form, such as in a suggested command.

# Many commands and queries return the next two messages directly, so they have no separate displayed wording.
TASK_UNKNOWN: Final = "there is no task {id}"
TASK_PURGED: Final = "task {id} has ended and was purged"
READ_LIMIT_REACHED: Final = _define(
    "the tasks before this one were as much as one request may read: send the rest again as another operation",
    "this task was not processed because the request reached its limit on data read. Send the remaining tasks in a "
    "new request",
)
NOT_RETRYABLE: Final = "a {state} task cannot be retried"
NOT_PURGEABLE: Final = _define(
    "a {state} task cannot be purged: cancel it first", "a {state} task cannot be purged. Cancel it first"
)
PARENT_UNMET: Final = _define(
    "it would be skipped again: it depends on the {on} of task {id}, which is {state}",
    "cannot retry the task because it would be skipped again: it needs the outcome '{on}' from task {id}, which is "
    "{state}",
)
PARENT_UNKNOWN: Final = _define(
    "it would be skipped again: it depends on the {on} of task {id}, which is not known any more",
    "cannot retry the task because it would be skipped again: it needs the outcome '{on}' from task {id}, which no "
    "longer exists",
)
RESULT_NEEDED: Final = _define(
    "its result is for task {id}: it is kept until that one has completed, or was purged itself",
    "cannot purge a result that is still needed by task {id}. Wait until that task completes, or purge it first",
)
GROUP_HAS_NO_FAILURES: Final = _define(
    "group {id} has no failed members", "cannot retry group {id}: it has no failed members"
)
GROUP_UNFINISHED: Final = _define(
    "group {id} has not ended and cannot be purged: cancel it first",
    "cannot purge group {id}: it has not finished. Cancel it first",
)
RETRY_AFTER_RERUN: Final = _define(
    "task {id} ran it again, and has taken over what it did: run that one again",
    "cannot retry the task because its steps were taken over by task {id}. Retry that task instead",
)
RETRY_AFTER_UNDO: Final = _define(
    "what it did is being undone, or was: run it again as a new task",
    "cannot retry the task because compensation of its steps has started. Use `tq run-again` to run it as a new task",
)
PURGE_DURING_UNDO: Final = _define(
    "what it did is being undone: purge it after that",
    "cannot purge the task while its steps are being compensated. Try again afterwards",
)
PURGE_BEFORE_UNDO: Final = _define(
    "what it did has not been undone yet: cancel it, and that begins at once",
    "cannot purge the task before its steps are compensated. Cancel it to start the compensation immediately",
)

# ---- Rejected submissions, which are stored if the submitted task is a compensation ----------------------

ID_AND_KEY_DIFFER: Final = _define(
    "the id and the idempotency key name different tasks",
    "the task ID and the idempotency key belong to two different tasks",
)
ID_TAKEN: Final = _define(
    "this id is taken by a task with other content",
    "this ID already belongs to a task with a different type, arguments or options. Use a new ID",
)
IDEMPOTENCY_KEY_TAKEN: Final = _define(
    "this idempotency key is taken by a task with other content",
    "this idempotency key already belongs to a task with a different type, arguments or options. Use a new key",
)
DEPENDENCY_CYCLE: Final = _define(
    "these tasks depend on each other: {cycle}", "the tasks' dependencies form a cycle: {cycle}"
)
TOO_MANY_DEPENDENCIES: Final = _define(
    "the tasks of this request have more than {count} dependencies: submit them in parts",
    "the tasks in this request have more than {count} dependencies in total. Submit them in several requests",
)
DEPENDENCY_UNKNOWN: Final = _define(
    "it depends on task {id}, which does not exist: submit that one first, or in the same request",
    "the task depends on task {id}, which does not exist. Submit that task first, or in the same request",
)
INPUT_GONE: Final = _define(
    "it takes the result of task {id}, which is kept no longer",
    "the task needs the result of task {id}, which has expired or was purged",
)

_BROKER_ERROR_TYPES: Final = frozenset({"InvalidState", "NoProgress", "NotFound", "TimedOut", "TooManySnoozes"})


def reword(message: str) -> str:
    """Return the displayed wording of a stored message, or the message itself if it needs no rewording."""
    for pattern, displayed in _REWORDINGS:
        if match := pattern.fullmatch(message):
            return displayed.format_map(match.groupdict())
    return message


def reword_error(error: list[str], timeout_ms: int) -> list[str]:
    """Return an attempt's ``[type, message, traceback]`` for display. Errors raised by handlers are unchanged.

    Args:
        timeout_ms: The task's timeout, or 0 if it has none.
    """
    error_type, message, traceback = error
    # The errors that the broker creates never have a traceback.
    if traceback or error_type not in _BROKER_ERROR_TYPES:
        return error
    if message == TIMED_OUT and timeout_ms:
        limit = format_duration(timeout_ms)
        return [
            error_type,
            f"the attempt exceeded its timeout of {limit}. Raise `timeout` if it needs more time",
            "",
        ]
    # A deadlock message ends with a second stored template, which describes the deadlock and is reworded separately.
    context, separator, deadlock = reword(message).partition("deadlock: ")
    return [error_type, context + separator + reword(deadlock), ""]
