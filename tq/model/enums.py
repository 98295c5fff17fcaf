"""What all sides say of tasks, by number on the wire, in the log and in the store;
users read the name in lower case."""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence
from typing import Final


class State(enum.IntEnum):
    """Of a task. The table of transitions is in ``tq/statemachine/tasks/task.py``."""

    WAITING = 0
    SCHEDULED = 1
    PENDING = 2
    RUNNING = 3
    COMPLETED = 4
    CANCELLED = 5
    EXPIRED = 6
    SKIPPED = 7
    DEAD = 8


class Reason(enum.IntEnum):
    """Why a task ended as it did, or what it waits for. NONE is null."""

    NONE = 0
    ATTEMPTS = 1  # dead: none left
    PERMANENT = 2  # dead: the worker said that no retry can help
    POISON = 3  # dead: crashed as often as is allowed
    DEADLINE = 4  # dead: deadline_ms passed
    FUTILE = 5  # dead: tq saw that another attempt would fail in the same way, until something is mended
    UNMET = 10  # skipped: a task that it depends on did not end as it must; dead: one that its function waited for
    UNNEEDED = 11  # skipped: it is for a failure that did not happen
    MEMBERS = 12  # dead, of a group: some of its members did not complete
    ABANDONED = 13  # dead, of a group: it was left open, and nothing more was added
    REPLACED = 20  # cancelled: a later task took its place
    UNANSWERED = 22  # waiting: a promise, for somebody who answers it
    ASLEEP = 21  # waiting: its function has begun, and waits for tasks, groups or a time


NO_FAILURE: Final = frozenset({Reason.UNNEEDED, Reason.REPLACED})
"""Nobody misses a task that ended for these: no group fails with it, and it is not retried unless it is named."""
IMMEDIATE_UNDO_REASONS: Final = frozenset({Reason.PERMANENT, Reason.DEADLINE})
"""Of a dead task: somebody has said that it is over, so what it did is undone at once. A cancel says so, too."""
NOT_TRIED: Final = "not tried yet"
"""Why a node cannot be reached, until the first try has ended."""


class Outcome(enum.IntEnum):
    """What a worker reports of an attempt."""

    COMPLETE = 0  # body: [content_type, result bytes]
    FAIL = 1  # body: [error, permanent, retry_after_ms | None, unmet?]; error: [type, message, traceback]; unmet: permanent
    # as long as what its function waited for is not retried, too (True), or nothing is mended (False)
    RELEASE = 2  # body: None; given back, not counted
    SNOOZE = 3  # body: delay_ms
    CANCELLED = 4  # body: None; answers a cancel
    UNSTARTED = 5  # body: None; given back before it began: not counted, and it keeps its place in line
    FOLLOW = 6  # body: [id, what for]; it ends when that task or group does, as a worker makes of it then
    WAIT = (
        7  # body: [[[id, is its own] ...], until_ms | None, further, more?]; for the first end of these, or that time;
    )
    # more: ids of others that are its own


class ReportOutcome(enum.IntEnum):
    """What became of such a report."""

    APPLIED = 0
    ALREADY = 1
    STALE = 2
    FULL = 3  # of what a task remembers: a bound is reached


class SettleOutcome(enum.IntEnum):
    """What became of an answer to a promise."""

    APPLIED = 0
    ALREADY = 1  # it has this very answer


class SubmitOutcome(enum.IntEnum):
    """What became of one submitted task."""

    CREATED = 0
    DUPLICATE = 1
    CONFLICT = 2
    QUEUE_FULL = 3
    TOO_LARGE = 4
    INVALID = 5
    NOT_DONE = 6


class EventKind(enum.IntEnum):
    """One per change of state that a user can see."""

    CREATED = 0
    READY = 1  # entered pending (again)
    SCHEDULED = 2  # delay, backoff or snooze
    STARTED = 3
    COMPLETED = 4
    FAILED = 5  # an attempt; the task goes on or is dead by the next event
    RELEASED = 6
    SNOOZED = 7
    CRASHED = 8  # lease ran out or session lost
    CANCELLING = 9
    CANCELLED = 10
    EXPIRED = 11
    DEAD = 12
    RETRIED = 13
    PURGED = 14
    TIMED_OUT = 15  # an attempt
    STALE_REFUSED = 16
    QUEUE_PAUSED = 17  # of a queue, as those below: no task, type or fence. extra: [by, reason]
    QUEUE_RESUMED = 18  # extra: [by]
    QUEUE_SET = 19  # other settings. extra: [by, {name: value}]
    SKIPPED = 20
    WAITING = 21  # behind CREATED and RETRIED, or its function waits. extra: for how many tasks
    GROUP_CREATED = 22  # of a group, as those below: its id, no queue, type or fence. extra: its name
    GROUP_ENDED = 23  # extra: its state
    GROUP_RESUMED = 24  # a member of an ended one was retried
    GROUP_PURGED = 25


class Feature(enum.StrEnum):
    """What a worker session knows that those of the first release do not: a task
    that needs it is granted to nobody else.

    It stands among the session's types, behind a space, which no type of a task begins with. So log
    entries of every format have it, old brokers take it for a type that no task has, and a session that
    was opened before an upgrade needs no other one.
    """

    INPUTS = " inputs"  # grants with results of other tasks
    STEPS = " steps"  # grants with what earlier attempts have remembered


FEATURES: Final = frozenset(Feature)


def join_names(names: Sequence[str]) -> str:
    """As people write it: ``n1, n2 and n3``."""
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))


def strip_errno(error: str) -> str:
    """Of an OSError of a connection: without its number, and the address, which stands beside it."""
    return _ERRNO.sub("", error)


_ERRNO: Final = re.compile(r"^\[Errno -?\d+\] (Error connecting to \(.*?\): )?")


def enum_names(kind: type[enum.IntEnum]) -> tuple[str, ...]:
    """By number."""
    return tuple(member.name.lower() for member in kind)


COMPLETE, FAIL, RELEASE, SNOOZE, CANCELLED, UNSTARTED, FOLLOW, WAIT = map(int, Outcome)
"""As plain numbers, for who looks at many outcomes or sends them."""

JOB_OPERATIONS: Final = ("retry", "purge", "cancel")
JOB_RETRY, JOB_PURGE, JOB_CANCEL = range(len(JOB_OPERATIONS))

STEP_HEADER: Final = "tq-step"
"""Of a task that undoes a step: the id by which that was done."""
RUN_AGAIN_HEADER: Final = "tq-again"
"""Of a task that runs an ended one again: id of that."""
CRON_HEADER: Final = "tq-cron"
CRON_TIME_HEADER: Final = "tq-scheduled-at"
"""Of the tasks of a schedule: its name, and the time in ms that they are for. Workers of any version hand them on."""
PROMISE_SCHEMA_HEADER: Final = "tq-answer"
PROMISE_KEY_HEADER: Final = "tq-key"
"""Of promises: JSON Schema of the result, and the key of one that has a key."""
PROMISE_HEADERS: Final = frozenset((PROMISE_SCHEMA_HEADER, PROMISE_KEY_HEADER))
"""What an app asks has one of them."""
MISFIRES: Final = ("once", "skip", "all")
"""What becomes of runs that a schedule has missed."""
OVERLAPS: Final = ("skip", "queue", "cancel", "allow")
"""What becomes of a run when the last one has not ended."""

STATE_NAMES: Final = enum_names(State)
PURGED: Final = "purged"
"""Beside states, of what stands in a group where a member was purged."""
GROUP: Final = "group"
"""Beside states, in rows of results that a task takes: a group within a group, whose members follow."""
SUBMIT_OUTCOMES: Final = enum_names(SubmitOutcome)
EVENT_KINDS: Final = enum_names(EventKind)
FINAL_STATES: Final = frozenset({State.COMPLETED, State.CANCELLED, State.EXPIRED, State.SKIPPED, State.DEAD})
FINAL_STATE_NAMES: Final = frozenset(STATE_NAMES[state] for state in FINAL_STATES)
_UNFINISHED: Final = frozenset(State) - FINAL_STATES
STATE_GROUPS: Final = {
    "queued": _UNFINISHED - {State.RUNNING},
    "live": _UNFINISHED,
    "ended": FINAL_STATES,
    "failed": FINAL_STATES - {State.COMPLETED},
}
"""What a filter may name beside single states."""

_FINAL_ERRORS: Final = {
    "poison": ("WorkerLost", "its worker was lost repeatedly while it ran"),
    "deadline": ("DeadlinePassed", "its deadline has passed"),
    "replaced": ("TaskCancelled", "a later task took its place"),
    "unneeded": ("TaskSkipped", "it was for a failure that did not happen"),
    "dead": ("TaskFailed", "its worker was lost, or its deadline has passed"),
    "cancelled": ("TaskCancelled", "it was cancelled"),
    "expired": ("TaskExpired", "it had not started in time"),
    "skipped": ("TaskSkipped", "a task that it depends on did not end as it must"),
    "purged": ("NotFound", "it has ended and was purged"),
}
"""By reason, else by state."""


def final_error(state: str, reason: str | None = None) -> list[str]:
    """``[type, message, traceback]``, as of an attempt that failed, for a task that ended and did not complete, though
    no handler raised anything."""
    kind, message = _FINAL_ERRORS.get(reason or state) or _FINAL_ERRORS.get(state) or ("TaskFailed", f"it is {state}")
    return [kind, message, ""]


class MemberState(enum.StrEnum):
    """What a node is to its cluster, by the log."""

    VOTES = "votes"
    JOINS = "joins"  # follows, and votes when it is up to date
    SPARE = "spare"  # follows, and gets the vote of a node that is removed
    LEAVES = "leaves"
    REMOVED = "removed"


class RejectionKind(enum.StrEnum):
    """Why a node rejects a peer, as ``peers.*.refused_kind`` in the cluster status reports it."""

    EMPTY = "empty"  # the peer has an empty data directory
    DUPLICATE = "duplicate"  # the same, but the member of that name was running at the same time
    OTHER = "other"


NODE_KEYS: Final = (
    "id", "address", "reachable", "reason", "role", "waits", "term", "leader", "last", "last_term", "commit", "applied", "lag", "checkpointed", "serving", "joining",
    "disk_free_bytes", "disk_is_low", "disk_full_in_ms", "sync_p99_ms", "wall_ms", "clock_offset_ms", "clock", "log_time_ahead_ms", "uptime_ms", "version", "revision", "tzdata", "page", "certificate_ends_ms", "warnings", "clients_without_key", "without_leader_ms", "peers",
    "snapshot", "snapshot_refused", "raft", "standing", "copy", "listed", "newcomers",
)  # fmt: skip
"""Of each node in the status of a cluster, whatever is known of it: null if that is nothing. Programs look just when a
node is down."""
