"""The commands of the replicated log, and their responses.

An entry is the CBOR array ``[format, time_ms, [command, ...]]``. A command is an array of its ``Op`` number followed by
its fields in order. The entry's format is the lowest that supports all its commands (``format_version.py``).

The leader creates commands from requests and in its background services. The state machine validates them, and returns
any error as the command's response, which is the same on every node. Randomness is part of the command (``draw``), so
no node generates random numbers while it applies an entry.

Each field's annotation also holds its validator and error text, which ``decode.py`` reads once, at import.
``results.py`` describes the item layouts that responses use, such as SubmitItem.
"""

from __future__ import annotations

import abc
import enum
from typing import Annotated, Any, ClassVar, Final

import attrs

from tq import limits
from tq.model.divergence import is_durable_row
from tq.model.enums import CONTINUE, FAIL, FOLLOW, JOB_OPERATIONS, LIMITED, PAUSE, UNSTARTED, WAIT
from tq.model.positions import ITEM_BODY, ITEM_OUTCOME, STEP_ITEM_UNDO
from tq.model.task_spec import PREFERRED_FORMAT, PROMISE_ID_PREFIX, format_of
from tq.model.value_record import find_write
from tq.statemachine import command_fields as f
from tq.statemachine.queues.queue_settings import required_format as required_settings_format

FORMAT = 6
"""The newest entry format.

1. The original commands.
2. QUEUE_SET, CHECKPOINT, and longer filters in JOB_START.
3. NAMES_FORGET, API keys, the audit log, schedules, task dependencies, groups and prefetching.
4. (Release 0.3.0.) New workflow rules, ranked notes, payload filters, REMEMBER, SETTLE, RUN_AGAIN and WAIT outcomes.
5. (Release 0.4.0.) FORMAT_RAISE, and the commands, outcomes and rules of durable tasks.
6. (Release 0.5.0.) FORMAT_UPGRADE, FINISHED_BYTES_SET, UNDOS_HOLD, named limits, stored values, compact tombstones,
   and smaller slices of work.
"""
RETENTION_FORMAT: Final = 6
"""Once the state has this format, tombstones are compact and record their queue, and slices of work are smaller."""
LIMITS_FORMAT: Final = 6
"""The format of named limits. Once the state has it, tasks that wait for a limit take turns by fair key."""
HOOKS_FORMAT: Final = 6
"""The format of completion hooks."""
VALUES_FORMAT: Final = 6
"""The format of stored values."""
BATCHES_FORMAT: Final = 6
"""The format of batch tasks."""
MEMBERSHIP_FORMAT: Final = 4
"""The format that all nodes must support before the cluster's members or their addresses can change."""
DURABLE_FORMAT: Final = 5
"""The format of checked replay, paused tasks and signals."""
WORKFLOW_RULES_FORMAT: Final = 4
"""Once the state has this format, workflows are retained as a whole, and every call in a group keeps its position."""
END_ERRORS_FORMAT: Final = 4
"""Once the state has this format, the error filters of lists and bulk jobs also match errors such as WorkerLost, which
describe a task that finished without an error from its handler.
"""

FORMAT_BY_FAIL_LENGTH = {3: 1, 4: 4, 5: RETENTION_FORMAT, 6: BATCHES_FORMAT}
"""The format that introduced each length of a FAIL outcome's body."""
FORMAT_BY_FILTER_LENGTH = {5: 1, 12: 2, 13: 3, 14: 4}
"""The format that introduced each length of an encoded filter."""
SIGNAL_WAIT_LENGTH: Final = 5
"""The length of a WAIT outcome's body that lists signals."""


def is_signal_wait(outcome: int, body: Any) -> bool:
    """Return whether an attempt's outcome suspends the task with the longer body that lists signal names."""
    return outcome == WAIT and len(body) == SIGNAL_WAIT_LENGTH


class Op(enum.IntEnum):
    """The number that identifies each command in the log."""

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
    FORMAT_RAISE = 83
    RESOLVE = 84
    SUBMIT_SCOPED = 85
    FORMAT_UPGRADE = 86
    FINISHED_BYTES_SET = 87
    SIGNAL = 90
    UNDOS_HOLD = 91
    VALUES_SET = 95
    LIMITS_DECLARE = 100
    LIMIT_CHANGE = 101
    LIMITS_ACQUIRE = 102
    LIMITS_SETTLE = 103
    BATCHES_DECLARE = 108
    HOOKS_DECLARE = 110
    HOOKS_REMOVE = 111
    NOTES_CHANGE = 60
    NOTES_EXPIRE = 61


class Timer(enum.IntEnum):
    """The kinds of timers. The leader watches for due timers of each kind and proposes ``Advance``."""

    DUE = 0  # A scheduled task becomes pending.
    EXPIRES = 1  # A task that never started expires.
    DEADLINE = 2  # A task's deadline passes, which makes it dead.
    TIMEOUT = 3  # A running attempt exceeds its timeout.
    GRACE = 4  # A cancellation's grace period ends.
    RESULT_TTL = 5  # A result is deleted.
    RETENTION = 6  # Finished tasks are purged. This kind scans Table.ENDED instead of Table.TIMERS.
    TOMBSTONE = 7  # A tombstone and its idempotency key are deleted.
    OPERATION = 8  # The saved response to an operation is deleted.
    KEPT = 9  # A finished task with its own retention time is purged.
    KEY = 10  # An API key or its previous secret expires.
    GROUP_OPEN = 11  # An idle open group is abandoned.
    GROUP_KEPT = 12  # A finished group is purged together with its members.
    CRON = 25  # A schedule is due. CRON_TICK and CRON_MOVE handle this kind instead of ADVANCE.
    QUEUE_LIMIT = 30  # A queue's rate limit allows tasks to start again.
    KEY_LIMIT = 31  # A key's limit or a named limit allows tasks to start again, or the unused limit is deleted.
    UNDO = 14  # A failed task's compensation starts or continues.
    STEP_COPY = 17  # The next slice of a step log is copied to the task that reruns it.
    RECOUNT = 15  # A finished task that a workflow needed counts toward the size limit again.
    RETIRED_QUEUE = 16  # The name of a reclaimed queue is deleted, because no tombstone refers to it.
    REFERENCES = 18  # The next slice of the references of a purged or continued task is released.
    HOOK = 19  # A finished task's completion hook is submitted.
    WAKE = 13  # A suspended task resumes.
    UNIQUE = 33  # A timed unique key is released.
    KEYS_SET = 32  # A change to a queue's key limits or a named limit is applied to the next slice of keys.


@attrs.frozen
class Command:
    """The base class of log commands.

    Attributes:
        SINCE: The first entry format that has this command.
    """

    OP: ClassVar[Op]
    SINCE: ClassVar[int] = 1

    @property
    def is_cleanup(self) -> bool:
        """Whether this is a slice of retention, expiry or a bulk operation, which may be delayed without harm."""
        return False

    @property
    def format(self) -> int:
        """The lowest entry format that can carry this command with its current field values."""
        return self.SINCE

    @property
    def preferred_format(self) -> int:
        """The version of the log format in which to write this command, if all voters support that version.

        By default this is the minimum, ``format``. A command overrides it if a newer version applies it with improved
        rules.
        """
        return self.format


AuditRecord = tuple[str, dict[str, Any]]
"""The action name and the details of a row in the audit log."""


class Auditable(abc.ABC):
    """A mixin for the commands that ``Audited`` can wrap.

    Attributes:
        REJECTS_ITEMS: Whether the response has ``[state, error]`` for each task. Rejected tasks get a second audit row.
    """

    __slots__ = ()
    REJECTS_ITEMS: ClassVar[bool] = False

    @abc.abstractmethod
    def audit_record(self) -> AuditRecord:
        """Describe the command for the audit log. The result is stored, so it must never change after a release."""


@attrs.frozen
class Submit(Command):
    """Submit tasks. The response has one SubmitItem per spec, in order."""

    OP = Op.SUBMIT
    specs: f.Specs
    atomic: f.Flag = False

    @property
    def format(self) -> int:
        """The oldest version of the log format that supports all options of the submitted tasks."""
        return format_of(self.specs)

    @property
    def preferred_format(self) -> int:
        """The version of the log format in which to write this command, if all voters support that version.

        This can be newer than the minimum, because a later version has improved rules for tasks with dependencies.
        """
        return format_of(self.specs, PREFERRED_FORMAT)


@attrs.frozen
class SessionOpen(Command):
    """Open a worker session. The response is None, or Conflict if the session is open with different fields."""

    OP = Op.SESSION_OPEN
    session: f.Id  # Chosen randomly by the worker.
    name: f.Text  # The worker's name, such as host-pid-random.
    types: f.Types
    queues: f.Queues


@attrs.frozen
class SessionClose(Command):
    """Close a session and return its tasks to pending without counting an attempt. The response is always None."""

    OP = Op.SESSION_CLOSE
    session: f.Id


@attrs.frozen
class Claim(Command):
    """Grant up to ``max_n`` tasks to a session. The response is a list of Grant, which may be empty, or SessionLost.

    Repeating the session's last ``seq`` returns the grants from that claim that the session still holds.
    """

    OP = Op.CLAIM
    session: f.Id
    seq: f.Number
    queues: f.Queues  # An empty list means the session's queues.
    max_n: f.ClaimSize


@attrs.frozen
class ClaimAhead(Claim):
    """A claim by a worker that can start only ``slots`` tasks now. Any further tasks must be safe to prefetch."""

    OP = Op.CLAIM_AHEAD
    SINCE = 3
    slots: f.Slots


@attrs.frozen
class Report(Command):
    """Record the outcomes of attempts. The response has one ReportItem per item."""

    OP = Op.REPORT
    session: f.Id
    items: f.Outcomes  # [id, fence, Outcome, body]
    draw: f.RandomBits  # Seeds the jitter of the batch's backoffs.

    @property
    def format(self) -> int:
        """The oldest version of the log format that can hold this command.

        Later versions added kinds of outcomes and a field for failures, so the result depends on the reported outcomes.
        """
        items: list[list[Any]] = self.items
        outcomes = {item[ITEM_OUTCOME] for item in items}
        if LIMITED in outcomes:
            return LIMITS_FORMAT
        has_signal_wait = WAIT in outcomes and any(is_signal_wait(*item[ITEM_OUTCOME:]) for item in items)
        if PAUSE in outcomes or CONTINUE in outcomes or has_signal_wait:
            outcome_format = DURABLE_FORMAT
        elif WAIT in outcomes:  # Format 4 added the suspension of durable tasks.
            outcome_format = 4
        elif not outcomes.isdisjoint({UNSTARTED, FOLLOW}):  # Format 3 added prefetching and delegation to other tasks.
            outcome_format = 3
        else:
            outcome_format = 1
        # A failure's body gained an optional field, so its length also determines the format.
        return max(
            [
                outcome_format,
                *[FORMAT_BY_FAIL_LENGTH[len(item[ITEM_BODY])] for item in items if item[ITEM_OUTCOME] == FAIL],
            ]
        )

    @property
    def preferred_format(self) -> int:
        """The version of the log format in which to write this command, if all voters support that version.

        This can be newer than the minimum, ``format``. A FOLLOW outcome means that the task returned a workflow.
        ``WORKFLOW_RULES_FORMAT`` is then preferred, because from that version on, a workflow's tasks are retained
        together and every call in a group keeps its position.
        """
        has_follow = FOLLOW in [item[ITEM_OUTCOME] for item in self.items]
        return max(self.format, WORKFLOW_RULES_FORMAT if has_follow else 1)


@attrs.frozen
class Settle(Command):
    """Complete or fail a promise.

    The response is ``[SettleOutcome, state]``, NotFound, InvalidState, Conflict, or any rejection of a submission.

    Attributes:
        promise: The promise's ID, or its encoded spec if it may not exist yet.
        answer: ``[Outcome.COMPLETE, [content type, result]]`` or ``[Outcome.FAIL, error]``.
        by: The caller's name, for display.
    """

    OP = Op.SETTLE
    SINCE = 4
    promise: f.Promise
    answer: f.PromiseOutcome
    by: f.Text


@attrs.frozen
class RunAgain(Command):
    """Run a finished task again as a new task.

    The response is the new task's state, and repeating the command returns the same response. The errors are NotFound,
    InvalidState, Conflict, Backpressure, and any rejection of a submission.

    Attributes:
        id: The new task's ID.
        task: The finished task's ID.
        rows: The numbers of the step records to reuse, in ascending order.
    """

    OP = Op.RUN_AGAIN
    SINCE = 4
    id: f.Id
    task: f.Id
    rows: f.StepNumbers

    @property
    def preferred_format(self) -> int:
        """The log format to use once all voters support it. The newer one copies a long step history in slices."""
        return DURABLE_FORMAT if len(self.rows) >= limits.ENTRY_OPERATIONS_MAX else self.format


@attrs.frozen
class Signal(Command):
    """Add a signal to a task's mailbox (``durable/signals.py``).

    The response is ``[receiver's ID, is_new, has_started]``, NotFound, InvalidState, Conflict, QueueFull, or any
    rejection of a submission. Repeating ``operation`` for the same receiver and name adds nothing.

    Attributes:
        to: The receiver's ID, its unique key, or the encoded spec to submit unless a task holds its unique key.
        queue: The queue that the receiver must be in, or empty for any queue.
    """

    OP = Op.SIGNAL
    SINCE = DURABLE_FORMAT
    operation: f.Id
    to: f.Receiver
    name: f.SignalName
    content_type: f.ContentType
    data: f.SignalData
    queue: f.Text = ""

    @property
    def format(self) -> int:
        """The oldest version of the log format that has this command and all options of the task that it may start."""
        if isinstance(self.to, bytes) and len(self.to) != limits.ID_BYTES:
            return max(format_of([self.to]), self.SINCE)
        return self.SINCE


@attrs.frozen
class LeasesExpire(Command):
    """Record a crash for each expired lease that is still held under its fence. The response is None."""

    OP = Op.LEASES_EXPIRE
    items: f.Leases  # [id, fence]


@attrs.frozen
class UndosHold(Command):
    """Delay the tasks' compensation for one lease, because a step is still running. The response is None."""

    OP = Op.UNDOS_HOLD
    SINCE = RETENTION_FORMAT
    ids: f.Ids


@attrs.frozen
class SessionsEnd(Command):
    """End sessions that missed their heartbeats, and record a crash for each of their tasks. The response is None."""

    OP = Op.SESSIONS_END
    sessions: f.Ids


@attrs.frozen
class Cancel(Command):
    """Cancel tasks or groups. The response has one CancelItem per ID, with the resulting state or NotFound."""

    OP = Op.CANCEL
    ids: f.Ids
    grace_ms: f.DurationMs


@attrs.frozen
class Advance(Command):
    """Fire up to ``limit`` timers of one kind that are due at the entry's time. The response is the number fired."""

    OP = Op.ADVANCE
    kind: Annotated[int, f.integer_between(0, max(Timer)), "must be the number of a timer kind"]
    limit: f.SliceSize
    draw: f.RandomBits

    @property
    def is_cleanup(self) -> bool:
        return self.kind in (Timer.RETENTION, Timer.KEPT, Timer.RESULT_TTL, Timer.REFERENCES)


@attrs.frozen
class Retry(Command, Auditable):
    """Retry tasks or groups. The response has one RetryItem per ID, and repeating ``operation`` returns it again."""

    OP = Op.RETRY
    REJECTS_ITEMS = True
    operation: f.Id
    ids: f.Ids
    delay_ms: f.DurationMs = 0

    def audit_record(self) -> AuditRecord:
        return "tasks.retry", {"tasks": len(self.ids)}


@attrs.frozen
class Purge(Command, Auditable):
    """Purge finished tasks or groups. The response has one PurgeItem per ID."""

    OP = Op.PURGE
    REJECTS_ITEMS = True
    operation: f.Id
    ids: f.Ids

    def audit_record(self) -> AuditRecord:
        return "tasks.purge", {"tasks": len(self.ids)}


@attrs.frozen
class JobStart(Command, Auditable):
    """Start a bulk retry or purge by filter. ``operation`` becomes the job's ID. The response is a JobStatus."""

    OP = Op.JOB_START
    operation: f.Id
    verb: f.LegacyJobVerb  # 0 is retry and 1 is purge.
    filter: f.Filter
    limit: f.Limit = None
    delay_ms: f.DurationMs = 0

    @property
    def format(self) -> int:
        """The oldest version of the log format that can hold this command.

        Later versions added fields to the encoded filter, so the filter's length determines the version.
        """
        return FORMAT_BY_FILTER_LENGTH.get(len(self.filter), 1)

    def audit_record(self) -> AuditRecord:
        return f"tasks.{JOB_OPERATIONS[self.verb]}", {}  # ``audit.describe`` adds the parsed filter.


@attrs.frozen
class JobStep(Command):
    """Run one bounded slice of a bulk job. The response is a JobStatus."""

    OP = Op.JOB_STEP
    is_cleanup = True
    operation: f.Id
    limit: f.SliceSize


@attrs.frozen
class JobBegin(JobStart):
    """Start a bulk retry, purge or cancellation by filter. This supersedes ``JobStart``.

    Attributes:
        delay_ms: The delay of retried tasks, or the grace period of cancelled ones.
        as_of_ms: Tasks that were submitted or finished after this log time are not affected. None means now.
        by: The caller's name, for display.
    """

    OP = Op.JOB_BEGIN
    SINCE = 3
    verb: f.JobVerb
    # These fields are repeated to keep their order, because attrs moves a redeclared field to the end.
    filter: f.Filter
    limit: f.Limit = None
    delay_ms: f.DurationMs = 0
    as_of_ms: f.OptionalTime = None
    by: f.Text = ""

    @property
    def format(self) -> int:
        """The oldest log format version that has both this command (``SINCE``) and all fields of its filter."""
        return max(self.SINCE, super().format)


@attrs.frozen
class JobStop(Command, Auditable):
    """Stop a bulk job without reverting its work. The response is a JobStatus or NotFound."""

    OP = Op.JOB_STOP
    SINCE = 3
    operation: f.Id
    by: f.Text

    def audit_record(self) -> AuditRecord:
        return "job.stop", {"job": self.operation.hex()}


@attrs.frozen
class ClusterForm(Command):
    """Set the cluster's identity. Only the first such command counts. The response is the cluster ID in effect."""

    OP = Op.CLUSTER_FORM
    cluster_id: f.Id
    name: f.Text


@attrs.frozen
class SettingsSet(Command):
    """Apply the leader's cluster-wide settings (``settings.Settings``) to all later commands. The response is None."""

    OP = Op.SETTINGS_SET
    lease_ms: f.DurationMs
    crashes_max: f.Crashes
    finished_keep_ms: f.DurationMs
    finished_keep_tasks: f.Number
    dead_keep_ms: f.DurationMs
    tombstone_keep_ms: f.DurationMs


@attrs.frozen
class FinishedBytesSet(Command):
    """Set the limit on the size of finished tasks, or remove it with 0. The response is None.

    It is not part of ``SettingsSet``, which every new leader proposes and which therefore must fit the oldest format.
    """

    OP = Op.FINISHED_BYTES_SET
    SINCE = RETENTION_FORMAT
    finished_keep_bytes: f.Number


@attrs.frozen
class QueueSet(Command, Auditable):
    """Change a queue's settings.

    The response is all of the queue's settings (``QueueSettings.to_view``), or Conflict, InvalidRequest or Unsupported.
    Repeating ``operation`` returns the same response.

    Attributes:
        by: The caller's name, for display.
        changes: ``[name, value]`` pairs (see ``queues/queue_settings.py``). None resets a setting to its default.
    """

    OP = Op.QUEUE_SET
    SINCE = 2
    operation: f.Id
    queue: f.Text
    by: f.Text
    changes: f.Changes

    @property
    def format(self) -> int:
        """The oldest version of the log format that supports all the settings that this command changes."""
        return required_settings_format(self.changes)

    def audit_record(self) -> AuditRecord:
        changes: list[Any] = self.changes
        return "queue.set", {"queue": self.queue, **dict(changes)}


@attrs.frozen
class Checkpoint(Command):
    """Save data from running attempts for later attempts. The response has one ReportItem per item.

    ``number`` increases within an attempt, and ALREADY means that this checkpoint or a later one is stored. A ``data``
    of None clears the checkpoint.
    """

    OP = Op.CHECKPOINT
    SINCE = 2
    items: f.Checkpoints  # [id, fence, number, data | None]


@attrs.frozen
class ValuesSet(Command):
    """Store values of running tasks (``attempts/values.py``). The response has one ReportItem per item."""

    OP = Op.VALUES_SET
    SINCE = VALUES_FORMAT
    items: f.ValueWrites  # [id, fence, number, name, content type, data]


@attrs.frozen
class Remember(Command):
    """Append records to the step logs of running tasks (``durable/step_log.py``).

    The response is ``[log time, one ReportItem per item]``, or InvalidRequest if an undo is not a valid spec. ALREADY
    means that the record exists, and FULL means that the step log has reached a limit.

    In each item, ``number`` is the record's number, and ``undo`` is the task to submit if this task does not complete.
    ``has_progressed`` resets the task's attempt and crash counts.

    The records of a plain task never raise the state's format, although the newer format retains the tasks that they
    refer to (``durable/references.py``). Raising it would end downgrades without the user adopting a new feature.
    """

    OP = Op.REMEMBER
    SINCE = 4
    items: f.StepAppends  # [id, fence, number, record, undo | None, has_progressed]

    @property
    def format(self) -> int:
        """The oldest version of the log format that can hold this command.

        ``item[3]`` is an encoded step record. Some kinds of records exist only since ``DURABLE_FORMAT``. For all
        others, the version that introduced this command (``SINCE``) is enough, unless an undo has a newer option.
        """
        items: list[list[Any]] = self.items
        undos = [item[STEP_ITEM_UNDO] for item in items if item[STEP_ITEM_UNDO] is not None]
        if undos and format_of(undos) >= LIMITS_FORMAT:
            return format_of(undos)
        if any(find_write(item[3]) for item in items):
            return VALUES_FORMAT
        return DURABLE_FORMAT if any(is_durable_row(item[3]) for item in items) else self.SINCE


@attrs.frozen
class Resolve(Command, Auditable):
    """Continue paused tasks (``durable/pause.py``).

    The response has ``[state | None, error | None]`` for each task, and repeating ``operation`` returns it again.

    Attributes:
        tasks: ``[id, position]`` for each task, where ``position`` is that of its unmatched record.
        recorded: The name of the unmatched record.
        call: The name of the held call to which the action applies. Other actions ignore it.
        by: The caller's name, for display.
        allow_repeat: Whether the caller has confirmed an action that may repeat a recorded step.
    """

    OP = Op.RESOLVE
    SINCE = DURABLE_FORMAT
    REJECTS_ITEMS = True
    operation: f.Id
    tasks: f.Positions
    recorded: f.Text
    action: f.ResolutionAction
    call: f.Text
    by: f.Text
    allow_repeat: f.Flag = False

    def audit_record(self) -> AuditRecord:
        return "tasks.resolve", {
            "action": self.action,
            "recorded": self.recorded,
            "call": self.call,
            "allow_repeat": self.allow_repeat,
            "tasks": len(self.tasks),
            "first": self.tasks[0][0].hex() if self.tasks else None,
        }


@attrs.frozen
class NamesForget(Command):
    """Run one bounded slice of the garbage collection of unused queue and type names.

    The response is True if the collection has finished, so that the next such command would start a new one.
    """

    OP = Op.NAMES_FORGET
    SINCE = 3
    limit: f.SliceSize


@attrs.frozen
class DependentsStep(Command):
    """Continue notifying dependents (``workflows/dependencies.py``) and working on groups. The response is None."""

    OP = Op.DEPENDENTS_STEP
    SINCE = 3
    preferred_format = WORKFLOW_RULES_FORMAT


@attrs.frozen
class FormatRaise(Command):
    """Raise the state to DURABLE_FORMAT, and change nothing else. The response is None."""

    OP = Op.FORMAT_RAISE
    SINCE = DURABLE_FORMAT


@attrs.frozen
class FormatUpgrade(Command):
    """Raise the state to the newest format, and change nothing else. The response is None."""

    OP = Op.FORMAT_UPGRADE
    SINCE = RETENTION_FORMAT

    @property
    def format(self) -> int:
        return FORMAT


@attrs.frozen
class RetryAlone(Retry):
    """Like ``Retry``, but tasks that were skipped because of the retried tasks stay skipped."""

    OP = Op.RETRY_ALONE
    SINCE = 3

    def audit_record(self) -> AuditRecord:
        return "tasks.retry", {"tasks": len(self.ids), "alone": True}


@attrs.frozen
class SubmitGroups(Command):
    """Submit tasks and their groups atomically. The response is two lists of SubmitItems, for the specs and the groups.

    Attributes:
        groups: ``[id, name, open_ms, members, steps]`` for each group. ``name`` is None for an existing group, and an
            ``open_ms`` of None closes the group. ``members`` and ``steps`` are IDs of tasks and groups in this command.
            Only the members provide the group's results.
        by: ``[id, fence]`` of a running task that adds to its own group, even if that is closed. Otherwise None.
    """

    OP = Op.SUBMIT_GROUPS
    SINCE = 3
    preferred_format = WORKFLOW_RULES_FORMAT
    specs: f.Specs
    groups: f.Groups
    by: f.Lease = None

    @property
    def format(self) -> int:
        """The oldest version of the log format that has this command and all options of its tasks."""
        return max(self.SINCE, format_of(self.specs), _format_of_groups(self.groups))


def _format_of_groups(groups: list[list[Any]]) -> int:
    """Return the format that these groups need.

    Callers share a group of promises with keys. Only from RETENTION_FORMAT on is the order of its members compared, so
    that no caller receives one promise's value in place of another's.
    """
    is_shared = any(id.startswith(PROMISE_ID_PREFIX) for *_, members, steps in groups for id in (*members, *steps))
    return RETENTION_FORMAT if is_shared else 1


@attrs.frozen
class SubmitScoped(Submit):
    """A submission by an API key that is restricted to ``queues`` (``access/scoped_submit.py``).

    The response is that of ``SubmitGroups`` if there are groups, and otherwise that of ``Submit``, or Backpressure.
    """

    OP = Op.SUBMIT_SCOPED
    SINCE = DURABLE_FORMAT
    preferred_format = DURABLE_FORMAT
    queues: f.Patterns = attrs.Factory(list)
    groups: f.Groups = attrs.Factory(list)
    by: f.Lease = None

    @property
    def format(self) -> int:
        """The oldest version of the log format that has this command and supports its tasks and groups."""
        return max(self.SINCE, super().format, _format_of_groups(self.groups))


# ---- API keys, draining and the audit log ----


@attrs.frozen
class KeyCreate(Command, Auditable):
    """Create an API key.

    The response is the key (``ApiKey.to_view``), also if the command is repeated. The errors are Conflict,
    InvalidRequest, InvalidState and Backpressure.

    Attributes:
        key: The key's ID.
        secret: ``[scheme, hash]``.
        queues: Patterns of the queues that the key may use. An empty list allows all queues.
        rate: The maximum number of requests per second.
        by: The caller's name, for display.
    """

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

    @property
    def format(self) -> int:
        """The oldest version of the log format that has all the key's permissions."""
        return RETENTION_FORMAT if "schedule" in self.permissions else self.SINCE

    def audit_record(self) -> AuditRecord:
        return "key.create", {
            "key": self.key,
            "name": self.name,
            "permissions": self.permissions,
            "queues": self.queues,
        }


@attrs.frozen
class KeyRevoke(Command, Auditable):
    """Revoke the API key with the ID or name ``key``. This is idempotent. The response is the key or NotFound."""

    OP = Op.KEY_REVOKE
    SINCE = 3
    key: f.Text

    def audit_record(self) -> AuditRecord:
        return "key.revoke", {"key": self.key}


@attrs.frozen
class KeyRotate(Command, Auditable):
    """Give an API key a new secret. The previous secret stays valid for ``keep_ms``.

    This is idempotent. The response is the key, NotFound or InvalidState.
    """

    OP = Op.KEY_ROTATE
    SINCE = 3
    key: f.Text
    secret: f.Secret
    keep_ms: f.DurationMs

    def audit_record(self) -> AuditRecord:
        return "key.rotate", {"key": self.key}


@attrs.frozen
class KeySessionOpen(Command):
    """Like ``SessionOpen``, but the session belongs to an API key. PermissionDenied means that the key is inactive."""

    OP = Op.KEY_SESSION_OPEN
    SINCE = 3
    session: f.Id
    name: f.Text
    types: f.Types
    queues: f.Queues
    key: f.KeyId


@attrs.frozen
class SessionDrain(Command, Auditable):
    """Ask a worker to drain. It receives the request with its next heartbeat. The response is None or NotFound."""

    OP = Op.SESSION_DRAIN
    SINCE = 3
    session: f.Id

    def audit_record(self) -> AuditRecord:
        return "worker.drain", {"session": self.session.hex()}


@attrs.frozen
class Audited(Command):
    """Run the encoded ``command`` and record its caller and outcome in the audit log. The response is the command's."""

    OP = Op.AUDITED
    SINCE = 3
    by: f.Text
    address: f.Text
    command: f.Command

    @property
    def format(self) -> int:
        """The oldest version of the log format that can hold this wrapper and its command."""
        for cls in _AUDITABLE_COMMANDS:
            if self.command[:1] == [cls.OP]:
                fields: list[Any] = self.command[1:]
                return max(self.SINCE, cls(*fields).format)
        return self.SINCE


@attrs.frozen
class AuditNote(Command):
    """Record a change that is not a log command in the audit log. The response is None.

    ``facts`` holds ``[name, value]`` pairs. ``outcome`` is an error code, or empty for success.
    """

    OP = Op.AUDIT_NOTE
    SINCE = 3
    by: f.Text
    address: f.Text
    what: f.Text
    facts: f.Facts
    outcome: f.Text


# ---- Schedules (schedules/crons.py) ----


@attrs.frozen
class CronSet(Command, Auditable):
    """Create or change a schedule manually. ``plan`` holds the fields of a ``ScheduleSpec``.

    The response is True, also if ``operation`` is repeated. The errors are InvalidRequest, PayloadTooLarge, Unsupported
    and Backpressure.
    """

    OP = Op.CRON_SET
    SINCE = 3
    operation: f.Id
    name: f.Text
    plan: f.ScheduleFields
    by: f.Text

    @property
    def format(self) -> int:
        """The oldest version of the log format that has this command and all options of the scheduled task."""
        return max(self.SINCE, _format_of_plans([self.plan]))

    def audit_record(self) -> AuditRecord:
        return "cron.set", {"name": self.name, "expression": self.plan.get("expression")}


@attrs.frozen
class CronRemove(Command, Auditable):
    """Remove a schedule. The response is True or NotFound."""

    OP = Op.CRON_REMOVE
    SINCE = 3
    operation: f.Id
    name: f.Text

    def audit_record(self) -> AuditRecord:
        return "cron.remove", {"name": self.name}


@attrs.frozen
class CronPause(Command, Auditable):
    """Pause or resume a schedule. The response is True or NotFound."""

    OP = Op.CRON_PAUSE
    SINCE = 3
    operation: f.Id
    name: f.Text
    by: f.Text
    is_paused: f.Flag
    reason: f.Reason = None

    def audit_record(self) -> AuditRecord:
        return "cron.pause" if self.is_paused else "cron.resume", {"name": self.name}


@attrs.frozen
class CronRun(Command, Auditable):
    """Submit a schedule's task now. The response is True, NotFound, InvalidState or the task's rejection."""

    OP = Op.CRON_RUN
    SINCE = 3
    id: f.Id
    name: f.Text

    def audit_record(self) -> AuditRecord:
        return "cron.run", {"name": self.name}


@attrs.frozen
class CronTick(Command):
    """Run a schedule for its due ``time``, using ``id`` for the task.

    ``next`` is the following run time, or None if there is none. The response is an outcome such as ``"ran"`` (see
    ``schedules/crons.py``).
    """

    OP = Op.CRON_TICK
    SINCE = 3
    name: f.Text
    revision: f.Number
    time: f.Number
    next: f.OptionalNumber
    id: f.Id


@attrs.frozen
class CronMove(Command):
    """Change a schedule's next run from ``time`` to ``next``, skipping ``missed`` runs. The response is as for
    ``CronTick``.
    """

    OP = Op.CRON_MOVE
    SINCE = 3
    name: f.Text
    revision: f.Number
    time: f.Number
    next: f.OptionalNumber
    missed: f.Number


@attrs.frozen
class CronsDeclare(Command):
    """Declare the schedules that a worker's app defines, as ``[name, plan]`` pairs.

    The response has an error or None for each schedule, or is SessionLost.
    """

    OP = Op.CRONS_DECLARE
    SINCE = 3
    session: f.Id
    crons: f.ScheduleDeclarations

    @property
    def format(self) -> int:
        """The oldest version of the log format that has this command and all options of the scheduled tasks."""
        return max(self.SINCE, _format_of_plans([plan for _name, plan in self.crons]))


def _format_of_plans(plans: list[Any]) -> int:
    """Return the format that the tasks of these schedules need. An invalid plan is rejected in every format."""
    return format_of([task for plan in plans if f.is_bytes(task := plan.get("task"))])


# ---- Named limits (limits/) ----


@attrs.frozen
class LimitsDeclare(Command):
    """Replace the named limits that a worker's code declares, as ``[name, kind, value]``.

    The response is None, SessionLost, InvalidRequest or Conflict. After an error, nothing has changed.
    """

    OP = Op.LIMITS_DECLARE
    SINCE = LIMITS_FORMAT
    session: f.Id
    declarations: f.LimitDeclarations


@attrs.frozen
class BatchesDeclare(Command):
    """Replace the rules by which a session takes batches. The response is None, SessionLost or InvalidRequest."""

    OP = Op.BATCHES_DECLARE
    SINCE = BATCHES_FORMAT
    session: f.Id
    declarations: f.BatchRules


@attrs.frozen
class LimitChange(Command, Auditable):
    """Set, unset, pause or resume a named limit, or one of its keys.

    The response is None, NotFound, InvalidRequest or Conflict.
    """

    OP = Op.LIMIT_CHANGE
    SINCE = LIMITS_FORMAT
    name: f.Text
    change: f.LimitChange
    key: f.OptionalText = None
    kind: f.OptionalText = None
    value: f.OptionalText = None
    duration_ms: f.DurationMs = 0

    def audit_record(self) -> AuditRecord:
        details = {"name": self.name, "key": self.key, "kind": self.kind, "value": self.value}
        return f"limit.{self.change}", {
            name: value for name, value in (*details.items(), ("duration_ms", self.duration_ms)) if value
        }


@attrs.frozen
class LimitsAcquire(Command):
    """Charge the named limits of a step if they allow it to start, and otherwise leave the request open.

    The response is an ``AcquireOutcome`` or InvalidRequest.

    Attributes:
        number: Identifies the request within the lease. Repeating a request that was granted charges nothing.
        uses: Ignored if the request exists. If it is empty, no request is created, so a withdrawn one stays withdrawn.
        may_start: False only opens the request, because earlier requests wait at the leader.
    """

    OP = Op.LIMITS_ACQUIRE
    SINCE = LIMITS_FORMAT
    id: f.Id
    fence: f.Number
    number: f.RequestNumber
    uses: f.LimitUses
    step: f.StepName = ""
    may_start: f.Flag = True


@attrs.frozen
class LimitsSettle(Command):
    """End charges, each given as a ``named_limits.Settlement``.

    The response is ``[log time, delays]``, with the time that each item's task or step must wait after its pause, or 0.
    """

    OP = Op.LIMITS_SETTLE
    SINCE = LIMITS_FORMAT
    items: f.Settlements


# ---- Completion hooks (hooks/) ----


@attrs.frozen
class HooksDeclare(Command):
    """Replace the completion hooks that a worker's code declares, each given as a ``hooks.HookDeclaration``.

    The response is None, SessionLost, or the error of an invalid hook. After an error, nothing has changed.
    """

    OP = Op.HOOKS_DECLARE
    SINCE = HOOKS_FORMAT
    session: f.Id
    declarations: f.HookDeclarations


@attrs.frozen
class HooksRemove(Command, Auditable):
    """Stop watching a task type in some queues. The response is the number of hooks that were removed."""

    OP = Op.HOOKS_REMOVE
    SINCE = HOOKS_FORMAT
    type: f.Text
    queues: f.WatchedQueues

    def audit_record(self) -> AuditRecord:
        return "hook.remove", {"type": self.type, "queues": self.queues}


# ---- The key-value store (key_values.py) ----


RANKED_NOTE_LENGTH: Final = 5
"""The length of a ``NotesChange`` item that includes a rank."""
NOTE_UNCHANGED: Final = 2
"""The response to a SET that was ignored because the stored note has a higher rank."""


class NoteAction(enum.IntEnum):
    """The operations on a note, which is an entry in the key-value store."""

    SET = 0  # The body is the value.
    REMOVE = 1
    KEEP = 2  # Renews the time to live.
    COUNT = 3  # The body is the member to count.


def _is_note_change(value: Any) -> bool:
    """Return whether ``value`` is a well-formed change to an entry (a note) of the key-value store.

    A change is ``[action, key, body, ttl_ms]``. The body is the value for SET, the member to count for COUNT, and None
    otherwise. SET may have a fifth item, a rank, which keeps it from overwriting a value with a higher rank.
    """
    if value.__class__ is not list or not 4 <= len(value) <= RANKED_NOTE_LENGTH:
        return False
    action, key, body, ttl_ms, *rank = value
    if not f.is_string(key) or not f.is_duration(ttl_ms) or action.__class__ is not int:
        return False
    if rank and (action != NoteAction.SET or not f.is_number(rank[0])):
        return False
    if action == NoteAction.SET:
        return f.is_bytes(body) and len(body) <= limits.RESULT_BYTES_MAX
    if action == NoteAction.COUNT:
        return f.is_string(body) and len(body) <= limits.KEY_CHARS_MAX
    return action in (NoteAction.REMOVE, NoteAction.KEEP) and body is None


@attrs.frozen
class NotesChange(Command):
    """Change entries of the key-value store (``key_values.py``).

    Each item is ``[NoteAction, key, body | None, ttl_ms]``. A SET item can end with a rank, and is then ignored if the
    stored note has a higher rank.

    The response has one integer per item: 1 if the key existed, 0 if it did not, or NOTE_UNCHANGED. For COUNT it is the
    member's position, or 0 if the member was counted before and the key has since been removed.
    """

    OP = Op.NOTES_CHANGE
    SINCE = 3
    items: Annotated[
        list[list[object]],
        f.list_of(_is_note_change, f.BATCH_MAX),
        f"must be a list of [action, key, body, ttl_ms], with bodies of at most {limits.RESULT_BYTES_MAX} bytes",
    ]

    @property
    def format(self) -> int:
        """The oldest version of the log format that can hold this command.

        That is the version that introduced it (``SINCE``), unless a change has the optional rank field, which version 4
        added.
        """
        return 4 if any(len(item) == RANKED_NOTE_LENGTH for item in self.items) else self.SINCE


@attrs.frozen
class NotesExpire(Command):
    """Delete up to ``limit`` expired notes. The response is the number deleted."""

    OP = Op.NOTES_EXPIRE
    SINCE = 3
    is_cleanup = True
    limit: f.SliceSize


COMMANDS: Final = [
    cls for cls in globals().values() if isinstance(cls, type) and issubclass(cls, Command) and cls is not Command
]
"""All command classes. This must stay below their definitions."""
_AUDITABLE_COMMANDS: Final[list[type[Command]]] = [cls for cls in COMMANDS if issubclass(cls, Auditable)]
