"""The commands of the log, and what applying each one answers.

An entry is ``[format, time_ms, [command, ...]]`` in CBOR; a command is an array whose first item is its
number below. The format is the least that has all of the entry's commands (``tq.statemachine.format_version``).
Commands are made by the leader's broker out of requests (or by its services) and judged only by
``tq.statemachine.apply``: what is wrong with one is in its answer, equal on every node.

Draws of chance stand in the command (``draw``); no node draws while it applies.

The annotation of a field is also its check, and what its error says: ``tq.statemachine.decode`` reads them once, at
import.
"""

from __future__ import annotations

import enum
from typing import Annotated, Any, ClassVar, Final

import attrs

from tq import limits
from tq.model.enums import FAIL, FOLLOW, UNSTARTED, WAIT
from tq.model.task_spec import PREFERRED_FORMAT, format_of
from tq.statemachine import command_fields as f
from tq.statemachine.queues.queue_settings import required_format as format_of_settings

FORMAT = 4
"""The newest. 1: the beginning. 2: QUEUE_SET, CHECKPOINT, and longer filters in JOB_START. 3: NAMES_FORGET, all that
has to do with keys, the audit, schedules, dependencies between tasks, groups, and claims ahead. 4, new in 0.3.0: other
rules for workflows, notes with a rank, filters with a payload, REMEMBER, SETTLE, RUN_AGAIN, and waits of functions."""
WORKFLOW_RULES_FORMAT: Final = 4
"""The format from which on workflows are kept as a whole, and have each result where its call stands. They hold in a
state that has had an entry of it (``format_version.py``)."""
END_ERRORS_FORMAT: Final = 4
"""Likewise, bulk jobs find tasks that ended without their handler by their errors. So do lists, which say the same."""

FORMAT_BY_FAIL_LENGTH = {3: 1, 4: 4}
"""How many the body of a FAIL has, and the format that brought them."""
FORMAT_BY_FILTER_LENGTH = {5: 1, 12: 2, 13: 3, 14: 4}
"""How many a filter has in a command, and the format that brought them."""


class Op(enum.IntEnum):
    SUBMIT = 1
    SESSION_OPEN = 2
    SESSION_CLOSE = 3
    CLAIM = 4
    REPORT = 5
    LEASES_EXPIRE = 6
    SESSIONS_END = 7
    CANCEL = 8
    ADVANCE = 9
    RETRY = 10
    PURGE = 11
    JOB_START = 12
    JOB_STEP = 13
    CLUSTER_FORM = 14
    SETTINGS_SET = 15
    QUEUE_SET = 16
    CHECKPOINT = 17
    NAMES_FORGET = 18
    KEY_CREATE = 19
    KEY_REVOKE = 20
    KEY_ROTATE = 21
    KEY_SESSION_OPEN = 22
    AUDITED = 23
    AUDIT_NOTE = 24
    CLAIM_AHEAD = 25
    DEPENDENTS_STEP = 30
    RETRY_ALONE = 31
    SUBMIT_GROUPS = 32
    CRON_SET = 40
    CRON_REMOVE = 41
    CRON_PAUSE = 42
    CRON_RUN = 43
    CRON_TICK = 44
    CRON_MOVE = 45
    CRONS_DECLARE = 46
    SESSION_DRAIN = 70
    JOB_BEGIN = 75
    JOB_STOP = 76
    REMEMBER = 80
    SETTLE = 81
    RUN_AGAIN = 82
    NOTES_CHANGE = 60
    NOTES_EXPIRE = 61


class Timer(enum.IntEnum):
    """Kinds of timers; one leader-only service watches each and proposes ``Advance``."""

    DUE = 0  # scheduled -> pending
    EXPIRES = 1  # never started -> expired
    DEADLINE = 2  # -> dead, reason deadline
    TIMEOUT = 3  # a running attempt's timeout_ms passed
    GRACE = 4  # a cancel's grace is over
    RESULT_TTL = 5  # drop the result
    RETENTION = 6  # ended tasks -> tombstone (walks Table.ENDED, not TIMERS)
    TOMBSTONE = 7  # forget the tombstone and its keys
    OPERATION = 8  # forget an operation's answer
    KEPT = 9  # an ended task of a queue with a retention of its own -> tombstone
    KEY = 10  # a key of a client, or an old secret of it, ends
    GROUP_OPEN = 11  # an open group to which nothing was added is given up
    GROUP_KEPT = 12  # an ended group -> tombstone, when its members are
    CRON = 25  # of a schedule; CRON_TICK and CRON_MOVE move it on, not ADVANCE
    QUEUE_LIMIT = 30  # the rate of a queue lets tasks start again
    KEY_LIMIT = 31  # the same of a key; or nothing has the key any more
    UNDO = 14  # a task that has failed is undone
    WAKE = 13  # a function has waited for this time
    UNIQUE = 33  # a unique key that was held for a time is free
    KEYS_SET = 32  # what holds for the keys of a queue was changed


@attrs.frozen
class Command:
    """``SINCE``: the first format of entries that has it. ``format``: the least format of an entry that may carry this
    one. ``wants``: the one whose rules are made for it: its entry has that as soon as all voters know it."""

    OP: ClassVar[Op]
    SINCE: ClassVar[int] = 1

    @property
    def format(self) -> int:
        return self.SINCE

    @property
    def preferred_format(self) -> int:
        return self.format


@attrs.frozen
class Submit(Command):
    """Answer: a list with one SubmitItem per spec, in order (see tq.statemachine.results)."""

    OP = Op.SUBMIT
    specs: f.Specs
    atomic: f.Flag = False

    @property
    def format(self) -> int:
        return format_of(self.specs)

    @property
    def preferred_format(self) -> int:
        return format_of(self.specs, PREFERRED_FORMAT)


@attrs.frozen
class SessionOpen(Command):
    """Answer: None. The same session again with the same content is fine; other content is Conflict."""

    OP = Op.SESSION_OPEN
    session: f.Id  # 16, drawn by the worker
    name: f.Text  # host-pid-random
    types: f.Types
    queues: f.Queues


@attrs.frozen
class SessionClose(Command):
    """The worker says good-bye: what it holds goes back to pending, uncounted. Answer: None (also if unknown)."""

    OP = Op.SESSION_CLOSE
    session: f.Id


@attrs.frozen
class Claim(Command):
    """Answer: list of Grant, maybe empty; SessionLost. ``seq`` equal to the
    session's last: what is still held of it."""

    OP = Op.CLAIM
    session: f.Id
    seq: f.Number
    queues: f.Queues  # empty: the session's
    max_n: f.ClaimSize


@attrs.frozen
class ClaimAhead(Claim):
    """The same for a worker that can begin only ``slots`` of them at once: the others are such as may wait there."""

    OP = Op.CLAIM_AHEAD
    SINCE = 3
    slots: f.Slots


@attrs.frozen
class Report(Command):
    """Outcomes of a batch. Answer: a list with one ReportItem per item."""

    OP = Op.REPORT
    session: f.Id
    items: f.Outcomes  # [id, fence, Outcome, body]
    draw: f.RandomBits  # 32 bits of chance for the jitter of the batch

    @property
    def format(self) -> int:
        items: list[list[Any]] = self.items
        outcomes = {item[2] for item in items}
        least = 4 if WAIT in outcomes else 3 if not outcomes.isdisjoint({UNSTARTED, FOLLOW}) else 1
        return max([least, *[FORMAT_BY_FAIL_LENGTH[len(item[3])] for item in items if item[2] == FAIL]])

    @property
    def preferred_format(self) -> int:
        return WORKFLOW_RULES_FORMAT if FOLLOW in [item[2] for item in self.items] else self.format


@attrs.frozen
class Settle(Command):
    """Answer a promise. ``promise``: its id; or its spec, if it may not be there yet. ``answer``: [Outcome.COMPLETE,
    [content type, result]] or [Outcome.FAIL, error]. ``by``: who answers, for people. Answer: [SettleOutcome, state];
    NotFound, InvalidState, Conflict, and what a submit is refused for."""

    OP = Op.SETTLE
    SINCE = 4
    promise: f.Promise
    answer: f.PromiseOutcome
    by: f.Text


@attrs.frozen
class RunAgain(Command):
    """An ended task once more, as a new one. ``id``: of that. ``rows``: numbers of what it takes over of what the old
    one remembers, rising. Answer: the new one's state; the same again is answered likewise. NotFound, InvalidState,
    Conflict, Backpressure, and what a submit is refused for."""

    OP = Op.RUN_AGAIN
    SINCE = 4
    id: f.Id
    task: f.Id
    rows: f.StepNumbers


@attrs.frozen
class LeasesExpire(Command):
    """Leader: these leases ran out. Those no longer held under that fence are passed over. Answer: None."""

    OP = Op.LEASES_EXPIRE
    items: f.Leases  # [id, fence]


@attrs.frozen
class SessionsEnd(Command):
    """Leader: no sign of life for session_ms. What they hold is a crash each. Answer: None."""

    OP = Op.SESSIONS_END
    sessions: f.Ids


@attrs.frozen
class Cancel(Command):
    """Answer: list of CancelItem: the state it led to, or NotFound."""

    OP = Op.CANCEL
    ids: f.Ids
    grace_ms: f.DurationMs


@attrs.frozen
class Advance(Command):
    """Leader: handle at most ``limit`` timers of one kind that are due at the entry's time. Answer: how many were."""

    OP = Op.ADVANCE
    kind: Annotated[int, f.integer_between(0, max(Timer)), "must be the number of a timer kind"]
    limit: f.SliceSize
    draw: f.RandomBits


@attrs.frozen
class Retry(Command):
    """Answer: list of RetryItem. ``operation``: 16 bytes, remembered; the same again answers the same."""

    OP = Op.RETRY
    operation: f.Id
    ids: f.Ids
    delay_ms: f.DurationMs = 0


@attrs.frozen
class Purge(Command):
    """Remove ended tasks by id. Answer: list of PurgeItem."""

    OP = Op.PURGE
    operation: f.Id
    ids: f.Ids


@attrs.frozen
class JobStart(Command):
    """Start a bulk retry or purge by filter; its id is the operation's. Answer: JobStatus."""

    OP = Op.JOB_START
    operation: f.Id
    verb: f.LegacyJobVerb  # 0 retry, 1 purge
    filter: f.Filter
    limit: f.Limit = None
    delay_ms: f.DurationMs = 0

    @property
    def format(self) -> int:
        return FORMAT_BY_FILTER_LENGTH.get(len(self.filter), 1)


@attrs.frozen
class JobStep(Command):
    """Leader: a bounded slice of a job. Answer: JobStatus."""

    OP = Op.JOB_STEP
    operation: f.Id
    limit: f.SliceSize


@attrs.frozen
class JobBegin(JobStart):
    """Start a bulk retry, purge or cancel by filter. as_of_ms: what came later is left alone; None: what comes later
    than this. delay_ms: of a cancel, the grace. by: who asks, for people."""

    OP = Op.JOB_BEGIN
    SINCE = 3
    verb: f.JobVerb
    filter: f.Filter  # these again: attrs puts what is declared anew behind what is not
    limit: f.Limit = None
    delay_ms: f.DurationMs = 0
    as_of_ms: f.OptionalTime = None
    by: f.Text = ""

    @property
    def format(self) -> int:
        return max(self.SINCE, super().format)


@attrs.frozen
class JobStop(Command):
    """End a job; what it has done stays. Answer: JobStatus. NotFound."""

    OP = Op.JOB_STOP
    SINCE = 3
    operation: f.Id
    by: f.Text


@attrs.frozen
class ClusterForm(Command):
    """The first command of a group's life. Answer: the cluster id in force (the first one wins)."""

    OP = Op.CLUSTER_FORM
    cluster_id: f.Id  # 16
    name: f.Text


@attrs.frozen
class SettingsSet(Command):
    """What the nodes must agree on (``tq.statemachine.settings.Settings``), as the leader is configured. In force for
    all that follows. Answer: None."""

    OP = Op.SETTINGS_SET
    lease_ms: f.DurationMs
    crashes_max: f.Crashes
    finished_keep_ms: f.DurationMs
    finished_keep_tasks: f.Number
    dead_keep_ms: f.DurationMs
    tombstone_keep_ms: f.DurationMs


@attrs.frozen
class QueueSet(Command):
    """Change settings of a queue. Answer: all of them as a map
    (``QueueSettings.shown``); Conflict, Invalid, Unsupported.

    ``operation``: 16 bytes, remembered; the same again answers the same. ``changes``: [name, value] each, see
    ``tq.statemachine.queues.queue_settings``; null: back to the default. ``by``: who asks, for people.
    """

    OP = Op.QUEUE_SET
    SINCE = 2
    operation: f.Id
    queue: f.Text
    by: f.Text
    changes: f.Changes

    @property
    def format(self) -> int:
        return format_of_settings(self.changes)


@attrs.frozen
class Checkpoint(Command):
    """Running attempts keep something for the next one. Answer: a list with one ReportItem per item;
    already: this one or a later one is kept.

    ``number`` rises within an attempt. data None: nothing any more.
    """

    OP = Op.CHECKPOINT
    SINCE = 2
    items: f.Checkpoints  # [id, fence, number, data | None]


@attrs.frozen
class Remember(Command):
    """Running attempts append to what their tasks remember (``memory.py``). Answer: [log time, a list with one
    ReportItem per item]; already: there is such a row; full: a bound is reached. Invalid: an undo is no task.

    ``number`` is that of the row. ``undo``: a task that the end of this one submits, unless it completes. ``further``:
    attempts and crashes are counted anew."""

    OP = Op.REMEMBER
    SINCE = 4
    items: f.StepAppends  # [id, fence, number, row, undo | None, further]


@attrs.frozen
class NamesForget(Command):
    """Leader: a bounded slice of the search for names of queues and types that nothing has any more; they are
    forgotten. Answer: whether it is over, so that the next one would begin another."""

    OP = Op.NAMES_FORGET
    SINCE = 3
    limit: f.SliceSize


@attrs.frozen
class DependentsStep(Command):
    """Leader: tell more of what became of tasks to those that depend on them
    (``statemachine/workflows/dependencies.py``). Answer: None."""

    OP = Op.DEPENDENTS_STEP
    SINCE = 3
    preferred_format = WORKFLOW_RULES_FORMAT


@attrs.frozen
class RetryAlone(Retry):
    """As Retry, but what was skipped because of the tasks stays so."""

    OP = Op.RETRY_ALONE
    SINCE = 3


@attrs.frozen
class SubmitGroups(Command):
    """Tasks and their groups, all or none. Answer: two lists of SubmitItems, one per spec and one per group.

    groups: [id, name, open_ms, members, steps] each. name None: it is there
    already. open_ms None: it is closed from now on.
    members, steps: ids of tasks and groups of this command; whether they count as its results.
    by: [id, fence] of a running task that adds to its own group, closed or not; or None.
    """

    OP = Op.SUBMIT_GROUPS
    SINCE = 3
    preferred_format = WORKFLOW_RULES_FORMAT
    specs: f.Specs
    groups: f.Groups
    by: f.Lease = None


# ---- who may do what -----------------------------------------------------------------------------------


@attrs.frozen
class KeyCreate(Command):
    """Answer: the key as a map (``Key.shown``); the same again answers the same.
    Conflict, Invalid, InvalidState, Backpressure.

    ``key``: its id. ``secret``: [scheme, hash]. ``queues``: patterns, none: all.
    ``rate``: a second. ``by``: who asks."""

    OP = Op.KEY_CREATE
    SINCE = 3
    key: f.KeyId
    name: f.Text
    secret: f.Secret
    permissions: f.Permissions
    queues: f.Patterns
    expires_in_ms: f.LifetimeMs
    rate: f.Rate
    by: f.Text


@attrs.frozen
class KeyRevoke(Command):
    """``key``: id or name. Answer: the key; again: the same. NotFound."""

    OP = Op.KEY_REVOKE
    SINCE = 3
    key: f.Text


@attrs.frozen
class KeyRotate(Command):
    """The key has another secret from now on; the one before is good for ``keep_ms`` more. Answer: the key; again: the
    same. NotFound, InvalidState."""

    OP = Op.KEY_ROTATE
    SINCE = 3
    key: f.Text
    secret: f.Secret
    keep_ms: f.DurationMs


@attrs.frozen
class KeySessionOpen(Command):
    """As SessionOpen, by a client that has shown a key: the session is that key's.
    PermissionDenied: the key has ended."""

    OP = Op.KEY_SESSION_OPEN
    SINCE = 3
    session: f.Id
    name: f.Text
    types: f.Types
    queues: f.Queues
    key: f.KeyId


@attrs.frozen
class SessionDrain(Command):
    """An operator asks a worker to finish what it holds and end; it is told at its
    next heartbeat. Answer: None. NotFound."""

    OP = Op.SESSION_DRAIN
    SINCE = 3
    session: f.Id


@attrs.frozen
class Audited(Command):
    """Apply ``command``, as its array, and write down who wanted it and what came
    of it. Answer: that of the command."""

    OP = Op.AUDITED
    SINCE = 3
    by: f.Text
    address: f.Text
    command: f.Command


@attrs.frozen
class AuditNote(Command):
    """Write down a change that is no command. ``facts``: [name, value] each. ``outcome``: code of an error, or empty.
    Answer: None."""

    OP = Op.AUDIT_NOTE
    SINCE = 3
    by: f.Text
    address: f.Text
    what: f.Text
    facts: f.Facts
    outcome: f.Text


# ---- schedules (``crons.py``) --------------------------------------------------------------------------


@attrs.frozen
class CronSet(Command):
    """By hand. Answer: True; the same operation again answers the same. Invalid, TooLarge, Unsupported, Backpressure.

    ``plan``: a map (``statemachine/schedules/schedule_spec.py``)."""

    OP = Op.CRON_SET
    SINCE = 3
    operation: f.Id
    name: f.Text
    plan: f.ScheduleFields
    by: f.Text


@attrs.frozen
class CronRemove(Command):
    """Answer: as CronSet; NotFound."""

    OP = Op.CRON_REMOVE
    SINCE = 3
    operation: f.Id
    name: f.Text


@attrs.frozen
class CronPause(Command):
    """Pause or resume. Answer: as CronSet; NotFound."""

    OP = Op.CRON_PAUSE
    SINCE = 3
    operation: f.Id
    name: f.Text
    by: f.Text
    is_paused: f.Flag
    reason: f.Reason = None


@attrs.frozen
class CronRun(Command):
    """Submit its task now, under this id. Answer: as CronSet; NotFound, InvalidState, what a submit is refused for."""

    OP = Op.CRON_RUN
    SINCE = 3
    id: f.Id
    name: f.Text


@attrs.frozen
class CronTick(Command):
    """The time ``time`` of a schedule has come. ``next``: the one after it; None: there is none. ``id``: of the task.
    Answer: what became of it, a word."""

    OP = Op.CRON_TICK
    SINCE = 3
    name: f.Text
    revision: f.Number
    time: f.Number
    next: f.OptionalNumber
    id: f.Id


@attrs.frozen
class CronMove(Command):
    """The next time is not ``time``, but ``next``. ``missed``: so many between were not run. Answer: as CronTick."""

    OP = Op.CRON_MOVE
    SINCE = 3
    name: f.Text
    revision: f.Number
    time: f.Number
    next: f.OptionalNumber
    missed: f.Number


@attrs.frozen
class CronsDeclare(Command):
    """What the app of a worker says that there is, [name, plan] each. Answer: an error or None each; SessionLost."""

    OP = Op.CRONS_DECLARE
    SINCE = 3
    session: f.Id
    crons: f.ScheduleDeclarations


# ---- notes (``key_values.py``) ------------------------------------------------------------------------------


RANKED_NOTE_LENGTH: Final = 5
"""Parts of such an item."""
NOTE_UNCHANGED: Final = 2


class NoteAction(enum.IntEnum):
    """What is done with a note."""

    SET = 0  # body: its value
    REMOVE = 1
    KEEP = 2  # for another time
    COUNT = 3  # body: the member


def _is_note_change(value: Any) -> bool:
    if value.__class__ is not list or not 4 <= len(value) <= RANKED_NOTE_LENGTH:
        return False
    what, key, body, ttl_ms, *rank = value
    if not f.is_string(key) or not f.is_duration(ttl_ms) or what.__class__ is not int:
        return False
    if rank and (what != NoteAction.SET or not f.is_number(rank[0])):
        return False
    if what == NoteAction.SET:
        return f.is_bytes(body) and len(body) <= limits.RESULT_BYTES_MAX
    if what == NoteAction.COUNT:
        return f.is_string(body) and len(body) <= limits.KEY_CHARS_MAX
    return what in (NoteAction.REMOVE, NoteAction.KEEP) and body is None


@attrs.frozen
class NotesChange(Command):
    """``items``: [Note, key, body | None, ttl_ms] each, behind those of SET maybe a rank: the note is left as it is
    where one of a higher rank stands. Answer, an item: 1 if there was one before, else 0; NOTE_STAYS: it is left; of
    COUNT the place of the member, 0 if the key is gone since."""

    OP = Op.NOTES_CHANGE
    SINCE = 3
    items: Annotated[
        list[list[object]],
        f.list_of(_is_note_change, f.BATCH_MAX),
        f"must be a list of [action, key, body, ttl_ms], with bodies of at most {limits.RESULT_BYTES_MAX} bytes",
    ]

    @property
    def format(self) -> int:
        return 4 if any(len(item) == RANKED_NOTE_LENGTH for item in self.items) else self.SINCE


@attrs.frozen
class NotesExpire(Command):
    """Leader: remove a bounded number of those whose time is over. Answer: how many."""

    OP = Op.NOTES_EXPIRE
    SINCE = 3
    limit: f.SliceSize
