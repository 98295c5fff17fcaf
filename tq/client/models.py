"""What the client gives back: frozen records, times in seconds, ids as text, states as words.

Each is made from the plain values of a reply by its ``of``. The wire may grow fields; those that this version
does not know stay in ``more``, so that ``tq ... --output json`` shows them all the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import attrs

from tq import cursors
from tq.client.ids import to_text
from tq.client.tasks import Attempt as Attempt
from tq.client.tasks import Progress as Progress
from tq.client.tasks import Retry
from tq.client.tasks import TaskInfo as TaskInfo
from tq.errors import Conflict, TqError, from_wire
from tq.spec import Spec
from tq.words import EVENT_KINDS, JOB_VERBS, STATE_NAMES, SUBMIT_OUTCOMES

Outcome = Literal["applied", "already"]


def state_name(state: int | str | None) -> str | None:
    """The word for a state, as number or word; a number that is not known here stays a number."""
    if state is None or isinstance(state, str):
        return state
    return word(STATE_NAMES, state)


def word(words: Sequence[str], number: int) -> str:
    """A number that is not known here stays a number."""
    return words[number] if number < len(words) else str(number)


def seconds(value_ms: float | None) -> float | None:
    return None if value_ms is None else value_ms / 1000


def error_of(fields: Any) -> TqError | None:
    return None if fields is None else from_wire(fields)


# ---- writes ----------------------------------------------------------------------------------------


@attrs.frozen(slots=False)
class Submitted:
    """What became of one submitted task.

    raw_id: 16 bytes of the id of the task that is there now; for a duplicate by idempotency or unique key, the
    holder's. outcome: created | duplicate; in a batch also conflict | queue_full | too_large | invalid | not_done |
    unknown. state: of that task, None where there is none. error: why it was refused.
    """

    raw_id: bytes = attrs.field(repr=to_text)
    outcome: str = "created"
    state: str | None = "pending"
    error: TqError | None = None

    @property
    def id(self) -> str:
        """As text. Made when it is asked for: most of a batch's are not."""
        return to_text(self.raw_id)

    @classmethod
    def of(cls, item: Any, raw_id: bytes) -> Submitted:
        if item == 0:
            return cls(raw_id)
        outcome, state, named, error = item
        name = word(SUBMIT_OUTCOMES, outcome)
        refusal = error_of(error)
        if isinstance(refusal, Conflict) and named:
            id, known = to_text(named), state_name(state)
            refusal = Conflict(f"{refusal.message}: {id}, {known}", detail={**refusal.detail, "id": id, "state": known})
        return cls(named or raw_id, name, state_name(state), refusal)


@attrs.frozen
class Changed:
    """What a cancel, retry or purge led to, for one id: the state after it (of a
    purged task, its last), or the error."""

    id: str
    state: str | None
    error: TqError | None = None

    @classmethod
    def of(cls, id: bytes, item: Sequence[Any]) -> Changed:
        return cls(to_text(id), state_name(item[0]), error_of(item[1]))


@attrs.frozen
class Job:
    """A retry, purge or cancel by filter; ``operation`` is its id.

    done: tasks changed so far; matched: tasks looked at and found to match; failed: those of them that could not be
    changed; asked: running ones that were told to stop. finished: it is over; end says why: finished | limit | stopped.
    Of one that a broker of the first release has begun, the rest is not known."""

    operation: str
    verb: str
    done: int
    matched: int
    finished: bool
    failed: int = attrs.field(init=False)
    looked: int | None = None
    asked: int = 0
    end: str | None = None
    by: str | None = None
    filter: dict[str, Any] = attrs.field(factory=dict)
    limit: int | None = None
    delay: float = 0.0
    as_of: float | None = None
    started_at: float | None = None
    ended_at: float | None = None
    stopped_by: str | None = None

    @failed.default
    def _failed(self) -> int:
        return self.matched - self.done

    @classmethod
    def of(cls, fields: Sequence[Any]) -> Job:
        operation, verb, done, matched, finished = fields
        return cls(to_text(operation), word(JOB_VERBS, verb), done, matched, bool(finished))


@attrs.frozen
class DryRun:
    """What a job would do now. count: tasks; at_least: there may be more, the time for counting was over. first: some
    of them. as_of: give it to the job, and that touches nothing newer; None: the broker is too old for that.
    undos: tasks that a cancel would submit, to undo what these have done."""

    verb: str
    count: int
    at_least: bool
    first: tuple[TaskInfo, ...]
    as_of: float | None = None
    undos: int = 0


# ---- tasks -----------------------------------------------------------------------------------------


@attrs.frozen
class Page:
    """One page of a list. cursor: give it back for the next page; None: that was all. A page may be empty and go on."""

    tasks: list[TaskInfo]
    cursor: bytes | None
    index: int = 0

    @property
    def looked_until(self) -> float | None:
        """Epoch seconds: up to which time of submission, or of the end, if only ended tasks were asked for, tasks were
        looked at. None: all were, or an id on the way does not tell."""
        reached_ms = None if self.cursor is None else cursors.reached_ms(self.cursor)
        return None if reached_ms is None else reached_ms / 1000


@attrs.frozen
class Explanation:
    """why: one sentence. facts: what it rests on: the task's fields, its history, and what its state adds."""

    why: str
    facts: dict[str, Any]


@attrs.frozen
class TaskEvent:
    """One change of a task, or of a queue (id and type are empty then). (index, ordinal) is its id, the
    same on every node; ``after=`` takes it."""

    index: int
    ordinal: int
    kind: str
    id: str
    time: float
    queue: str
    type: str
    fence: int
    extra: Any = None

    @property
    def position(self) -> tuple[int, int]:
        return self.index, self.ordinal

    @classmethod
    def of(cls, row: Sequence[Any]) -> TaskEvent:
        index, ordinal, kind, task, time_ms, queue, type_, fence, extra = row[:9]
        name = word(EVENT_KINDS, kind)
        return cls(index, ordinal, name, to_text(task) if any(task) else "", time_ms / 1000, queue, type_, fence, extra)


# ---- workers ---------------------------------------------------------------------------------------


@attrs.frozen(slots=False)
class Grant:
    """A task given to this session: its content, and what the lease says.

    raw_id: the 16 bytes of the id. fence: rises with each grant, over all tasks; show it to the resource that the
    handler changes. lease: seconds until it must be renewed. timeout: of this attempt. deadline: epoch seconds.
    checkpoint: what an earlier attempt has kept for this one.
    """

    spec: Spec
    attempt: int
    crashes: int
    fence: int
    lease: float
    timeout: float | None
    deadline: float | None
    checkpoint: bytes | None = None

    @property
    def id(self) -> str:
        return to_text(self.spec.id)

    @property
    def raw_id(self) -> bytes:
        return self.spec.id

    @property
    def type(self) -> str:
        return self.spec.type

    @property
    def payload(self) -> bytes:
        return self.spec.payload

    @property
    def queue(self) -> str:
        return self.spec.queue

    @property
    def priority(self) -> int:
        return self.spec.priority

    @property
    def content_type(self) -> str:
        return self.spec.content_type

    @property
    def headers(self) -> dict[str, str]:
        return dict(self.spec.headers)

    @property
    def tags(self) -> tuple[str, ...]:
        return self.spec.tags


@attrs.frozen
class CancelRequest:
    """A running task is to be told to stop; after ``grace`` seconds its fence is revoked."""

    id: str
    fence: int
    grace: float

    @classmethod
    def of(cls, row: Sequence[Any]) -> CancelRequest:
        return cls(to_text(row[0]), row[1], row[2] / 1000)


@attrs.frozen
class Heard:
    """What was told to a listener. words: (topic, key, data). last: number of the last one; it has risen by more than
    there are here when some were lost."""

    last: int
    words: tuple[tuple[str, str, bytes], ...]


@attrs.frozen
class Beat:
    """Answer to a heartbeat. cancel: tasks to be told; lost: (id, fence) no longer held; drain: claim no more."""

    cancel: tuple[CancelRequest, ...]
    lost: tuple[tuple[str, int], ...]
    drain: bool


@attrs.frozen
class WorkerInfo:
    """A worker session. Times are epoch seconds."""

    session: str
    name: str
    types: tuple[str, ...]
    queues: tuple[str, ...]
    running: int
    opened_at: float | None
    heard_at: float | None
    draining: bool
    info: dict[str, Any]
    stats: dict[str, Any]
    more: dict[str, Any] = attrs.field(factory=dict)


@attrs.frozen
class FailureGroup:
    """Tasks that failed alike. Times are epoch seconds.

    error: class of the exception. place: where in the code, ``shop/mail.py:send``, or empty. dead:
    given up; retrying: will be tried again. message, example: of the latest, and its id. lately: how
    many in each five minutes of the last hour. compensated: how many of the dead tasks cannot be retried, because their
    steps were compensated or another task ran them again. Use ``run_again`` for a compensated task.
    """

    queue: str
    type: str
    error: str
    place: str
    dead: int
    retrying: int
    first_at: float | None
    last_at: float | None
    message: str
    example: str
    lately: tuple[int, ...] = ()
    compensated: int = 0


@attrs.frozen
class Mark:
    """Something that explains a bend in a history: ``kind`` is "leader",
    "queue_paused", "queue_resumed" or "queue_set"."""

    at: float
    kind: str
    facts: dict[str, Any]


@attrs.frozen
class RunTimes:
    """How many seconds tasks of a type ran that completed in the last hour, by samples: half of them at most
    ``median``, all but one in twenty at most ``slow``. trend: the median of each five minutes; None: none did."""

    queue: str
    type: str
    median: float
    slow: float
    trend: tuple[float | None, ...]


@attrs.frozen
class History:
    """What happened lately, in steps of ``step`` seconds from ``since`` (epoch seconds) to now; the last one goes on.

    A number each, None where no node of the cluster knows it. failed: attempts; died: tasks; waiting: pending at the
    step's end, oldest: for how many seconds the first in line had been ready then, both of all queues alone. lately: by
    name of a busy queue, how many came, were completed and failed a second within the last minute; of all queues alone.
    run_times: of the last hour, by queue and type.
    """

    step: float
    since: float
    submitted: tuple[int | None, ...]
    completed: tuple[int | None, ...]
    failed: tuple[int | None, ...]
    died: tuple[int | None, ...]
    waiting: tuple[int | None, ...]
    marks: tuple[Mark, ...]
    lately: dict[str, tuple[float, float, float]] = attrs.field(factory=dict)
    oldest: tuple[float | None, ...] = ()
    run_times: tuple[RunTimes, ...] = ()


@attrs.frozen
class QueuePause:
    """by: who, as they named themselves. since: epoch seconds."""

    by: str
    since: float
    reason: str | None = None


@attrs.frozen
class QueueSettings:
    """What was decided for a queue. None: the default. Times are seconds.

    Attributes:
        paused: who paused it, since when and why; None: it is not paused.
        max_length: so many tasks may wait in it.
        timeout, expires_in, result_ttl, retry: what tasks get that do not say them.
        finished_keep: how long completed, cancelled and expired tasks are kept. dead_keep: the same of dead ones.
        more: settings that this version of the client does not know.
        concurrency: so many of its tasks run at once. rate: so many start in a time, as ``100/s``.
        key_concurrency, key_rate: the same for tasks with one ``concurrency_key`` or ``rate_key``.
        wait_max: a task that is ready for longer is preferred to those of higher priority now and then.
    """

    paused: QueuePause | None = None
    max_length: int | None = None
    timeout: float | None = None
    expires_in: float | None = None
    result_ttl: float | None = None
    retry: Retry | None = None
    finished_keep: float | None = None
    dead_keep: float | None = None
    more: dict[str, Any] = attrs.field(factory=dict)
    concurrency: int | None = None
    rate: str | None = None
    key_concurrency: int | None = None
    key_rate: str | None = None
    wait_max: float | None = None


@attrs.frozen
class QueueInfo:
    """How many tasks stand where in one queue.

    pending: by band (low, normal, high). oldest_ready_age: seconds the task that has been ready longest waits.
    ready_types: of tasks that can run now, up to ten. settings: what was decided for the queue. Ended
    tasks are counted as long as they are kept. asleep: those of ``waiting`` whose function has begun, and waits.
    """

    name: str
    waiting: int = 0
    scheduled: int = 0
    pending: dict[str, int] = attrs.field(factory=dict)
    running: int = 0
    completed: int = 0
    cancelled: int = 0
    expired: int = 0
    skipped: int = 0
    dead: int = 0
    oldest_ready_at: float | None = None
    oldest_ready_age: float = 0.0
    ready_types: tuple[str, ...] = ()
    settings: QueueSettings = QueueSettings()
    more: dict[str, Any] = attrs.field(factory=dict)
    asleep: int = 0

    @property
    def pending_total(self) -> int:
        return sum(self.pending.values())

    @property
    def length(self) -> int:
        """What ``max_length`` bounds: tasks that wait, for whatever, and have not begun."""
        return self.waiting - self.asleep + self.scheduled + self.pending_total


@attrs.frozen
class BackupPart:
    """Some of the state of one broker, see ``Client.read_backup``.

    backup: its id. index: of the last entry in it. size: of all parts; None: it is
    being made. digest: BLAKE2b-256 of all. members: with the first part, the nodes of the cluster, each as
    [id, address for nodes, address for clients].
    """

    backup: bytes
    index: int
    size: int | None
    digest: bytes
    data: bytes
    members: Sequence[Sequence[str]] = ()
