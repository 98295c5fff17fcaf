"""A task's life: the table of its transitions, and its header, the packed record that says where it is.

Theory. ``TRANSITIONS`` is the only list of what may happen to a task; the picture in docs/guarantees.md is drawn from
it. Whoever changes a state names the event, and ``check`` stops the node if the table does not know the step: a
transition that is not there is a bug, and going on would spread it.

The header is everything that changes about a task, in one row of TASKS: a struct of fixed size and a short tail.
What never changes (payload, tags, headers, retry rules) stays in the spec and is read when it is needed; what is
needed at each step (attempts_max, time-outs) is copied to the header.

The struct's front is what claim and complete rewrite; the hot paths (claim.py, report.py) pack the
front anew, what tasks of one kind have in common once, and keep the back's bytes. Everybody else
unpacks all into a ``Task`` and packs it again.

Rejected: a row of CBOR (three times the time); the spec inside the row (a payload rewritten at each step).
"""

from __future__ import annotations

import enum
import struct
from hashlib import blake2b
from typing import ClassVar, Final, NamedTuple

import attrs

from tq import limits
from tq.model.enums import Reason, State, final_error
from tq.model.task_spec import Retry
from tq.store.keys import HASH_BYTES


class Event(enum.Enum):
    """What happens to a task; the word stands in the picture."""

    SUBMIT = "submit"
    DUE = "due"
    CLAIM = "claim"
    COMPLETE = "complete"
    FAIL = "failure, timeout"
    RELEASE = "release, session closed"
    SNOOZE = "snooze"
    FOLLOW = "delegate to other tasks"
    WAIT = "suspend"
    ANSWER = "promise completed"
    CRASH = "lease expired"
    CANCEL = "cancel"
    GRACE = "grace period over"
    EXPIRE = "expires_in passed"
    DEADLINE = "deadline passed"
    DEPENDENCY = "last dependency met"
    UNMEETABLE = "dependency cannot be met"
    RETRY = "retry"
    PURGE = "purge, retention"


S = State
TRANSITIONS: Final[dict[tuple[State | None, Event], frozenset[State | None]]] = {
    (None, Event.SUBMIT): frozenset({S.WAITING, S.SCHEDULED, S.PENDING}),
    (S.WAITING, Event.DEPENDENCY): frozenset({S.SCHEDULED, S.PENDING}),
    (S.WAITING, Event.UNMEETABLE): frozenset({S.SKIPPED}),
    (S.WAITING, Event.ANSWER): frozenset({S.COMPLETED, S.DEAD}),
    (S.SCHEDULED, Event.DUE): frozenset({S.PENDING}),
    (S.PENDING, Event.CLAIM): frozenset({S.RUNNING}),
    (S.RUNNING, Event.COMPLETE): frozenset({S.COMPLETED}),
    (S.RUNNING, Event.FAIL): frozenset({S.SCHEDULED, S.DEAD, S.CANCELLED}),
    (S.RUNNING, Event.RELEASE): frozenset({S.PENDING, S.CANCELLED}),
    (S.RUNNING, Event.FOLLOW): frozenset({S.WAITING}),
    (S.RUNNING, Event.WAIT): frozenset({S.WAITING}),
    (S.RUNNING, Event.SNOOZE): frozenset({S.SCHEDULED, S.CANCELLED}),
    (S.RUNNING, Event.CRASH): frozenset({S.PENDING, S.DEAD, S.CANCELLED}),
    (S.RUNNING, Event.CANCEL): frozenset({S.RUNNING}),
    (S.RUNNING, Event.GRACE): frozenset({S.CANCELLED}),
    **{(state, Event.CANCEL): frozenset({S.CANCELLED}) for state in (S.WAITING, S.SCHEDULED, S.PENDING)},
    **{(state, Event.EXPIRE): frozenset({S.EXPIRED}) for state in (S.WAITING, S.SCHEDULED, S.PENDING)},
    **{(state, Event.DEADLINE): frozenset({S.DEAD}) for state in (S.WAITING, S.SCHEDULED, S.PENDING, S.RUNNING)},
    **{
        (state, Event.RETRY): frozenset({S.WAITING, S.SCHEDULED, S.PENDING})
        for state in (S.CANCELLED, S.EXPIRED, S.SKIPPED, S.DEAD)
    },
    **{
        (state, Event.PURGE): frozenset({None})
        for state in (S.COMPLETED, S.CANCELLED, S.EXPIRED, S.SKIPPED, S.DEAD)
    },
}  # fmt: skip


def check_transition(old: State | None, event: Event, new: State | None) -> None:
    """Stop the node if the table does not have this step."""
    assert new in TRANSITIONS.get((old, event), ()), f"invalid task transition from {old!r} to {new!r} on {event!r}"


REASON_NAMES: Final[dict[int, str | None]] = {
    reason: None if reason is Reason.NONE else reason.name.lower() for reason in Reason
}

# Flags of the header.
CANCELLING: Final = 1 << 0
HAS_UNIQUE: Final = 1 << 1  # the tail has the key's hash
UNIQUE_RUNNING: Final = 1 << 2  # the key is held while running, too
HAS_IDEMPOTENCY: Final = 1 << 3
HAS_TIMERS: Final = 1 << 4  # any of expires_in, time-out, deadline
OWN_RETRY: Final = 1 << 5  # retry rules are in the spec, not the defaults
OWN_RESULT_TTL: Final = 1 << 6  # the result's time to live is in the spec, not the default
HAS_RESULT_TIMER: Final = 1 << 7  # set when it completed; settings may differ by the time it leaves
HAS_QUEUE_DEFAULTS: Final = 1 << 8  # behind the hash stands what its queue gave it
OWN_RETENTION: Final = 1 << 9  # ended, and its queue has a retention of its own: ``grace`` says until when it is kept
HAS_CHECKPOINT: Final = 1 << 10  # an attempt has kept something for the next one: a checkpoint, or memories
HAS_EXTENDED_OPTIONS: Final = 1 << 11  # it has an option that came later, and more to it than to be carried along
HAS_CHILDREN: Final = 1 << 12  # others depend on it, or did
HAS_PARENTS: Final = 1 << 13  # it depends on others
IN_GROUP: Final = 1 << 14  # ``member`` says in which
LIMITED: Final = 1 << 15  # it has a limit of its own, by a key (``statemachine/limits/key_limits.py``)
FAST_PATH_FLAGS: Final = (
    HAS_IDEMPOTENCY | OWN_RETRY
)  # what the bulk paths of claim and report may pass over; any other one needs the general path
PREFETCHABLE_FLAGS: Final = (
    FAST_PATH_FLAGS | OWN_RESULT_TTL | HAS_TIMERS | HAS_QUEUE_DEFAULTS | HAS_CHILDREN | HAS_PARENTS | IN_GROUP
)  # see ``may_be_held``
PREFETCH_TIMEOUT_MS_MIN: Final = 10_000  # a time-out counts from the grant

RECORD_VERSION: Final = 1
FRONT: Final = struct.Struct(">BBHBBIIHHHIQQQI")
"""version, state, flags, reason, priority, queue, type, attempt, crashes, snoozes,
history, fence, started, ended, spec_bytes"""
BACK: Final = struct.Struct(">HHQQQQQQQI")
"""attempts_max, stale, created, due, expires, deadline, timeout, grace, ready_index, ready_ordinal"""
FRONT_PARTS: Final = struct.Struct(">14sHH6sQ8s8s4s")
"""The front for who changes many alike: its first seven fields as one, attempt, crashes, two as one, fence, started,
ended, spec_bytes"""
HEADER_CLASS: Final = struct.Struct(">BBHBBII")
"""the first of PARTS"""
FLAGS_CRASHES: Final = struct.Struct(">2xH12xH")
HEADER: Final = struct.Struct(FRONT.format + BACK.format[1:])
FRONT_BYTES: Final = FRONT.size
assert FRONT_PARTS.size == FRONT_BYTES
HEADER_BYTES: Final = HEADER.size
FLAGS_OFFSET: Final = 2  # the upper byte of the flags, which holds the bits below
CHECKPOINT_BIT: Final = HAS_CHECKPOINT >> 8
CHILDREN_BIT: Final = HAS_CHILDREN >> 8
IN_GROUP_BIT: Final = IN_GROUP >> 8
STATE_OFFSET: Final = 1  # where some fields stand, for who looks at many headers
REASON_OFFSET: Final = struct.calcsize(">BBH")
QUEUE_OFFSET: Final = struct.calcsize(">BBHBB")
TYPE_OFFSET: Final = QUEUE_OFFSET + 4
HISTORY_OFFSET: Final = struct.calcsize(">BBHBBIIHHH")
ENDED_OFFSET: Final = struct.calcsize(">BBHBBIIHHHIQQ")
CREATED_OFFSET: Final = FRONT_BYTES + struct.calcsize(">HH")
DUE_OFFSET: Final = CREATED_OFFSET + 8
STATE_VALUE_OFFSET: Final = FRONT_BYTES + struct.calcsize(">HHQQQQQ")
BAND_BY_PRIORITY: Final = bytes(
    (priority >= limits.PRIORITY_NORMAL_MIN) + (priority >= limits.PRIORITY_HIGH_MIN) for priority in range(256)
)

STALE_MAX: Final = 0xFFFF  # the count of refused outcomes stays there


class EffectiveOptions(NamedTuple):
    """What holds for a task whose queue had defaults when it was submitted: its own options, and its queue's where it
    has none. ``expires_in_ms``: 0: none. (Time-out and number of attempts are in the header of every task.)"""

    expires_in_ms: int
    result_ttl_ms: int
    retry: Retry


EFFECTIVE_OPTIONS: Final = struct.Struct(">QQHQIQH")


@attrs.define
class Membership:
    """Of a group. ``place``: in the order of submission. ``counted``: as what its
    group counts it now (``statemachine/workflows/group.py``)."""

    PACKED: ClassVar = struct.Struct(">16s12s?B")
    group: bytes
    position: bytes
    is_step: bool
    counted_as: int

    def pack(self) -> bytes:
        return self.PACKED.pack(self.group, self.position, self.is_step, self.counted_as)


NO_LIMIT: Final = bytes(16)
NO_POSITION: Final = bytes(12)


class KeyLimitIds(NamedTuple):
    """The ids of the limits by keys that a task has (``statemachine/limits/key_limits.py``); NO_LIMIT: none of that
    kind. ``place``: among those with its order key; NO_PLACE: it is not in line yet, or has ended."""

    order: bytes
    slots: bytes
    rate: bytes
    order_position: bytes

    @property
    def is_in_order_queue(self) -> bool:
        """It is among those with its order key."""
        return self.order != NO_LIMIT and self.order_position != NO_POSITION

    @property
    def counted_ids(self) -> list[bytes]:
        """By a concurrency key, and by a rate key."""
        return [id for id in (self.slots, self.rate) if id != NO_LIMIT]

    @property
    def subqueue(self) -> bytes:
        """Empty: none."""
        ids = self.counted_ids
        return ids[0] if len(ids) == 1 else blake2b(b"".join(ids), digest_size=16).digest() if ids else b""


LIMITS: Final = struct.Struct(">16s16s16s12s")


class Task:
    """A header, unpacked. Times are log time in ms; 0: none. ``session`` and
    ``worker`` only while running or completed."""

    __slots__ = (
        "attempt",
        "attempts_max",
        "crashes",
        "created_ms",
        "deadline_ms",
        "due_ms",
        "effective_options",
        "ended_ms",
        "expires_ms",
        "fence",
        "flags",
        "history_count",
        "id",
        "limits",
        "member",
        "priority",
        "queue",
        "ready_index",
        "ready_ordinal",
        "reason",
        "session",
        "snoozes",
        "spec_bytes",
        "stale_count",
        "started_ms",
        "state",
        "state_value",
        "timeout_ms",
        "type",
        "unique_hash",
        "worker",
    )  # fmt: skip

    id: bytes
    state: State
    flags: int
    reason: int
    priority: int
    queue: int
    type: int
    attempt: int
    crashes: int
    snoozes: int
    history_count: int  # number of the next row
    fence: int
    started_ms: int
    ended_ms: int
    spec_bytes: int
    attempts_max: int
    stale_count: int  # outcomes refused
    created_ms: int
    due_ms: int  # scheduled: when; asleep: until when, 0: for no time; pending and later: since when it was ready
    expires_ms: int
    deadline_ms: int
    timeout_ms: int  # a duration
    state_value: int  # while cancelling: when it is over; KEPT: until when it is kept; waiting: how many edges are undecided; pending: where it stands (``statemachine/limits/key_limits.py``)
    ready_index: (
        int  # and ready_ordinal: the place in line; waiting or skipped: that of its rows at those it depends on
    )
    ready_ordinal: int
    unique_hash: bytes
    effective_options: EffectiveOptions | None
    member: Membership | None
    limits: KeyLimitIds | None
    session: bytes
    worker: str

    def pack(self) -> bytes:
        head = HEADER.pack(
            RECORD_VERSION, self.state, self.flags, self.reason, self.priority, self.queue, self.type, self.attempt,
            self.crashes, self.snoozes, self.history_count, self.fence, self.started_ms, self.ended_ms, self.spec_bytes,
            self.attempts_max, self.stale_count, self.created_ms, self.due_ms, self.expires_ms, self.deadline_ms, self.timeout_ms, self.state_value,
            self.ready_index, self.ready_ordinal,
        )  # fmt: skip
        given = member = own = b""
        if self.effective_options is not None:
            expires_in_ms, result_ttl_ms, retry = self.effective_options
            given = EFFECTIVE_OPTIONS.pack(expires_in_ms, result_ttl_ms, *retry)
        if self.member is not None:
            member = self.member.pack()
        if self.limits is not None:
            own = LIMITS.pack(*self.limits)
        return head + own + self.unique_hash + given + member + self.session + self.worker.encode()

    @property
    def is_cancelling(self) -> bool:
        return bool(self.flags & CANCELLING)


class HeaderClass:
    """Tasks whose headers begin alike, for who changes many at once. ``first``: how they begin then. ``header_bytes``:
    up to what else changes at a grant. ``n``: how many are changed."""

    __slots__ = ("band", "count", "header_bytes", "is_limited", "new_prefix", "queue", "type")

    def __init__(self, state: int, flags: int, reason: int, priority: int, queue: int, type_: int) -> None:
        self.new_prefix = HEADER_CLASS.pack(RECORD_VERSION, state, flags, reason, priority, queue, type_)
        self.is_limited = bool(flags & LIMITED)
        self.header_bytes = HEADER_BYTES + (LIMITS.size if self.is_limited else 0)
        self.queue = queue
        self.type = type_
        self.band = BAND_BY_PRIORITY[priority]
        self.count = 0


_STATES: Final = tuple(State)


def unpack(id: bytes, raw: bytes) -> Task:
    task = Task()
    task.id = id
    (
        version, state, task.flags, task.reason, task.priority, task.queue, task.type, task.attempt,
        task.crashes, task.snoozes, task.history_count, task.fence, task.started_ms, task.ended_ms, task.spec_bytes,
        task.attempts_max, task.stale_count, task.created_ms, task.due_ms, task.expires_ms, task.deadline_ms, task.timeout_ms, task.state_value,
        task.ready_index, task.ready_ordinal,
    ) = HEADER.unpack_from(raw)  # fmt: skip
    assert version == RECORD_VERSION, (
        f"task {id.hex()} has record version {version}, but this node supports only {RECORD_VERSION}"
    )
    task.state = _STATES[state]
    at = HEADER_BYTES
    task.limits = None
    if task.flags & LIMITED:
        task.limits = unpack_limits(raw)
        at += LIMITS.size
    if task.flags & HAS_UNIQUE:
        task.unique_hash = raw[at : at + HASH_BYTES]
        at += HASH_BYTES
    else:
        task.unique_hash = b""
    task.effective_options = None
    if task.flags & HAS_QUEUE_DEFAULTS:
        expires_in_ms, result_ttl_ms, *retry = EFFECTIVE_OPTIONS.unpack_from(raw, at)
        task.effective_options = EffectiveOptions(expires_in_ms, result_ttl_ms, Retry(*retry))
        at += EFFECTIVE_OPTIONS.size
    task.member = None
    if task.flags & IN_GROUP:
        task.member = Membership(*Membership.PACKED.unpack_from(raw, at))
        at += Membership.PACKED.size
    task.session = raw[at : at + 16]
    task.worker = raw[at + 16 :].decode()
    return task


def is_prefetchable(raw: bytes) -> bool:
    """Whether it may be granted to a worker that has no free slot yet, and begins it some milliseconds later: by its
    header.

    It must not matter when it begins: no limit or unique key says how many of its kind run, its time-out is long beside
    the wait, and it does not expire meanwhile. One that was there when a worker crashed may have been the reason: it
    holds up no others, and has no crash counted for what another one did twice.
    """
    flags, crashes = FLAGS_CRASHES.unpack_from(raw)
    if crashes or flags & ~PREFETCHABLE_FLAGS:
        return False
    if not flags & HAS_TIMERS:
        return True
    _, _, _, _, expires, deadline, timeout, *_ = BACK.unpack_from(raw, FRONT_BYTES)
    return not expires and not deadline and (not timeout or timeout >= PREFETCH_TIMEOUT_MS_MIN)


def final_state_error(task: Task) -> list[str]:
    """Of one that ended without an attempt that failed, and did not complete."""
    return final_error(task.state.name.lower(), REASON_NAMES[task.reason])


def unpack_limits(raw: bytes) -> KeyLimitIds:
    """Of a header with the flag LIMITED."""
    return KeyLimitIds(*LIMITS.unpack_from(raw, HEADER_BYTES))


def pack_finished_limits(limits: KeyLimitIds) -> bytes:
    """What an ended task has of them."""
    return LIMITS.pack(limits.order, limits.slots, limits.rate, NO_POSITION)


def state_value_of(raw: bytes) -> int:
    return int.from_bytes(raw[STATE_VALUE_OFFSET : STATE_VALUE_OFFSET + 8])


def with_state_value(raw: bytes, grace: int) -> bytes:
    return raw[:STATE_VALUE_OFFSET] + grace.to_bytes(8) + raw[STATE_VALUE_OFFSET + 8 :]


def state_of(raw: bytes) -> State:
    return _STATES[raw[STATE_OFFSET]]


def reason_of(raw: bytes) -> int:
    return raw[REASON_OFFSET]
