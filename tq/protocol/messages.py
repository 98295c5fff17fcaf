"""The messages: one frozen class each, with its number on the wire.

A request has a number below 0x40 and begins with a request id ``rid`` (0 .. 2**32 - 1) that the sender picks;
its reply has that number | 0x80 and begins with the same ``rid``. ``ErrorReply`` may answer any request.
Messages from the broker that answer nothing have numbers 0x40 .. 0x7E and no rid.

The body is a CBOR array of the fields in the order below. Fields with a default may be left off from the right.
Times are in ms. ``Id`` is 16 bytes. ``index`` in a reply is the applied index it was answered at.

The annotation of a field is also its check: ``tq.protocol.codec`` reads them once, at import. So a class here is
all that there is to say of a message.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final

import attrs

from tq import limits
from tq.protocol import fields as f
from tq.protocol.outcomes import LOG_BYTES_MAX

PROTOCOL_VERSION = 1
EVENT_KINDS_MAX = 64
"""That a subscription names."""

Rid = Annotated[int, f.rid]
Id = Annotated[bytes, f.id16]
Ids = Annotated[list[bytes], f.bytes_array(limits.BATCH_TASKS_MAX, limits.ID_BYTES)]
Index = Annotated[int, f.integer()]
Count = Annotated[int, f.integer()]
Ms = Annotated[int, f.integer(0, limits.TIME_MS_MAX)]
DurationMs = Annotated[int, f.integer(0, limits.DURATION_MS_MAX)]
Flag = Annotated[bool, f.flag]
Parts = Annotated[int, f.integer(0, 7)]
Name = Annotated[str, f.text(limits.NAME_CHARS_MAX, 1)]
Address = Annotated[str | None, f.nullable(f.text(256))]
Text = Annotated[str, f.text(65_536)]
PlainMap = Annotated[dict[str, Any], f.plain_map]
Filter = Annotated[dict[str, Any], f.flat_map]
TaskFilter = Annotated[dict[str, Any], f.task_filter]
Error = Annotated[list[Any], f.error]

_STATE = f.integer(0, 255)
_STATE_ITEM = f.row(f.nullable(_STATE), f.nullable(f.error))
_SUBMIT_ITEM = f.number_or(f.row(f.integer(0, 255), f.nullable(_STATE), f.nullable(f.id16), f.nullable(f.error)))
_GROUP = f.row(
    f.id16, f.nullable(f.text(limits.NAME_CHARS_MAX, 1)), f.nullable(f.integer(1, limits.DURATION_MS_MAX)),
    f.bytes_array(limits.BATCH_TASKS_MAX, limits.ID_BYTES), f.bytes_array(limits.BATCH_TASKS_MAX, limits.ID_BYTES),
)  # fmt: skip
_REPORT_ITEM = f.number_or(f.row(f.integer(0, 255), f.nullable(_STATE)))
_PROGRESS = f.row(
    f.id16, f.integer(), f.number(limits.PROGRESS_NUMBER_MAX), f.nullable(f.number(limits.PROGRESS_NUMBER_MAX)),
    f.nullable(f.text(limits.PROGRESS_NOTE_CHARS_MAX)),
)  # fmt: skip
LAST_LINES_ITEMS_MAX = 100
_LAST_LINES = f.row(f.id16, f.integer(), f.text(LOG_BYTES_MAX))
_CHECKPOINT = f.row(f.id16, f.integer(), f.integer(), f.nullable(f.byte_string(limits.CHECKPOINT_BYTES_MAX)))
_STEP_ROW = f.row(
    f.id16, f.integer(), f.integer(), f.byte_string(limits.STEP_LOG_ROW_BYTES_MAX), f.nullable(f.byte_string(limits.SPEC_BYTES_MAX)), f.flag
)  # fmt: skip
_EVENT = f.row(
    f.integer(), f.integer(), f.integer(0, 255), f.id16, f.integer(), f.text(256), f.text(256), f.integer(), f.plain
)
_PUBLISHED_MESSAGE = f.row(f.text(256), f.text(256), f.byte_string(limits.PUBSUB_MESSAGE_BYTES_MAX))
_KEY_VALUE_CHANGE = f.row(
    f.integer(0, 3), f.text(limits.KEY_CHARS_MAX, 1), f.plain, f.integer(0, limits.DURATION_MS_MAX)
)
_MEMBER = f.row(f.text(limits.NAME_CHARS_MAX), f.text(256), f.text(256))
_TOPIC = f.row(f.text(256), f.nullable(f.text(256)))
_MAYBE_NAME = f.nullable(f.text(limits.NAME_CHARS_MAX, 1))
_EVENTS = f.row(_MAYBE_NAME, _MAYBE_NAME, f.array(f.integer(0, 255), EVENT_KINDS_MAX))
StateItems = Annotated[list[Any], f.array(_STATE_ITEM, limits.BATCH_TASKS_MAX)]
MaybeStateItems = Annotated[list[Any] | None, f.nullable(f.array(_STATE_ITEM, limits.BATCH_TASKS_MAX))]
Job = Annotated[
    list[Any] | None, f.nullable(f.row(f.id16, f.integer(0, 255), f.integer(), f.nullable(f.integer()), f.flag))
]
Cancels = Annotated[list[list[Any]], f.array(f.row(f.id16, f.integer(), f.integer()), limits.SESSION_TASKS_MAX)]
Leases = Annotated[list[list[Any]], f.leases]
PlainMaps = Annotated[list[dict[str, Any]], f.array(f.plain_map, limits.NAMES_MAX)]


@attrs.frozen
class Message:
    """LATER: how many of the last fields came after the first release."""

    TYPE: ClassVar[int]
    LATER: ClassVar[int] = 0


# ---- connection setup ------------------------------------------------------------------------------


@attrs.frozen
class Hello(Message):
    """First frame of a connection. features: names the client knows; auth: None, or ["key", the key]."""

    TYPE = 0x01
    rid: Rid
    version_min: Annotated[int, f.integer(0, 65_535)]
    version_max: Annotated[int, f.integer(0, 65_535)]
    client: Annotated[str, f.text(256)]
    features: Annotated[list[str], f.array(f.text(64), 256)] = attrs.field(factory=list)
    auth: Annotated[list[Any] | None, f.nullable(f.array(f.plain, 8))] = None


FORWARDED_FOR: Final = " for "
"""In ``client`` of who asks for others: their address stands behind it. Only the
page of a node is believed, by that node."""


@attrs.frozen
class HelloReply(Message):
    """limits: names of tq.limits in lower case -> number. leader: its client address, if known."""

    TYPE = 0x81
    rid: Rid
    version: Annotated[int, f.integer(0, 65_535)]
    features: Annotated[list[str], f.array(f.text(64), 256)]
    limits: Annotated[dict[str, int], f.plain_map]
    memory_window_ms: Ms
    cluster_id: Id
    node: Annotated[str, f.text(256)]
    leader: Address
    server: Annotated[str, f.text(256)]
    time_ms: Ms


@attrs.frozen
class Ping(Message):
    TYPE = 0x1F
    rid: Rid


@attrs.frozen
class PingReply(Message):
    TYPE = 0x9F
    rid: Rid
    index: Index


# ---- tasks -----------------------------------------------------------------------------------------


@attrs.frozen
class SubmitTask(Message):
    """specs: byte strings, see tq/model/task_spec.py. groups: as in SubmitGroups of tq/statemachine/commands.py; then
    it is all or none. by: [id, fence] of a running task that adds to its own group."""

    TYPE = 0x02
    LATER = 2
    rid: Rid
    specs: Annotated[list[bytes], f.bytes_array(limits.BATCH_TASKS_MAX)]
    atomic: Flag = False
    groups: Annotated[list[list[Any]] | None, f.nullable(f.array(_GROUP, limits.BATCH_GROUPS_MAX))] = None
    by: Annotated[list[Any] | None, f.nullable(f.row(f.id16, f.integer()))] = None


@attrs.frozen
class SubmitReply(Message):
    """items: SubmitItem each (tq/statemachine/results.py). index: of the entry. groups: the same of each group."""

    TYPE = 0x82
    LATER = 1
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(_SUBMIT_ITEM, limits.BATCH_TASKS_MAX)]
    groups: Annotated[list[Any] | None, f.nullable(f.array(_SUBMIT_ITEM, limits.BATCH_GROUPS_MAX))] = None


@attrs.frozen
class GetTask(Message):
    """parts: bits 1 payload, 2 result, 4 history."""

    TYPE = 0x09
    rid: Rid
    id: Id
    parts: Parts = 7
    min_index: Index = 0
    linearizable: Flag = False


@attrs.frozen
class GetReply(Message):
    """task: a map of field name -> value, see TASK_FIELDS in tq/statemachine/views/task_view.py."""

    TYPE = 0x89
    rid: Rid
    index: Index
    task: PlainMap


@attrs.frozen
class GetStates(Message):
    """Of many tasks and groups no more than where they are."""

    TYPE = 0x3D
    rid: Rid
    ids: Annotated[list[bytes], f.array(f.id16, limits.BATCH_TASKS_MAX)]
    min_index: Index = 0


@attrs.frozen
class StatesReply(Message):
    """states: the word for each, in the order of ids; nil: there is no such one."""

    TYPE = 0xBD
    rid: Rid
    index: Index
    states: Annotated[list[str | None], f.array(f.nullable(f.text(64)), limits.BATCH_TASKS_MAX)]


@attrs.frozen
class ListTasks(Message):
    """filter: map of tq/statemachine/views/filters.py. cursor: from the last reply.
    oldest_first: by id, or by the end of ended ones. payload_bytes: so many of each payload, its first ones."""

    TYPE = 0x0A
    LATER = 1
    rid: Rid
    filter: TaskFilter
    limit: Annotated[int, f.integer(1, limits.LIST_TASKS_MAX)] = 100
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))] = None
    min_index: Index = 0
    linearizable: Flag = False
    oldest_first: Flag = False
    payload_bytes: Annotated[int, f.integer(0, limits.LIST_PAYLOAD_BYTES_MAX)] = 0


@attrs.frozen
class ListReply(Message):
    """cursor None: that was all. A page may be empty and still have a cursor."""

    TYPE = 0x8A
    rid: Rid
    index: Index
    tasks: PlainMaps
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


@attrs.frozen
class WaitTask(Message):
    """Answered when the task ends, or at wait_ms with the state it then has."""

    TYPE = 0x0B
    rid: Rid
    id: Id
    wait_ms: Annotated[int, f.integer(0, limits.WAIT_MS_MAX)]
    parts: Parts = 2
    min_index: Index = 0


@attrs.frozen
class WaitReply(Message):
    TYPE = 0x8B
    rid: Rid
    index: Index
    ended: Flag
    task: PlainMap


@attrs.frozen
class Settle(Message):
    """Answer a promise. promise: its id; or its spec, which makes it if it is not there. answer: [outcome, body], of
    TASK_RESULT's complete, or of a fail the error."""

    TYPE = 0x25
    rid: Rid
    promise: Annotated[bytes, f.byte_string(limits.SPEC_BYTES_MAX)]
    answer: Annotated[list[Any], f.promise_outcome]


@attrs.frozen
class SettleReply(Message):
    """outcome: 0 applied, 1 already."""

    TYPE = 0xA5
    rid: Rid
    index: Index
    outcome: Annotated[int, f.integer(0, 255)]
    state: Annotated[int, _STATE]


@attrs.frozen
class RunAgain(Message):
    """An ended task once more, as a new one. id: of that. rows: numbers of what it takes over of the memory of the old
    one, rising."""

    TYPE = 0x26
    rid: Rid
    id: Id
    task: Id
    rows: Annotated[list[int], f.array(f.integer(), limits.STEP_LOG_ROWS_MAX)]


@attrs.frozen
class RunAgainReply(Message):
    """state: of the new task."""

    TYPE = 0xA6
    rid: Rid
    index: Index
    state: Annotated[int, _STATE]


@attrs.frozen
class CancelTask(Message):
    TYPE = 0x0C
    rid: Rid
    ids: Ids
    grace_ms: DurationMs


@attrs.frozen
class CancelReply(Message):
    TYPE = 0x8C
    rid: Rid
    index: Index
    items: StateItems


@attrs.frozen
class RetryTasks(Message):
    """By ids, or by filter (a job; operation is its id). operation: 16 bytes. alone: not
    with what was skipped because of them."""

    TYPE = 0x0D
    LATER = 1
    rid: Rid
    operation: Id
    ids: Annotated[list[bytes] | None, f.nullable(f.bytes_array(limits.BATCH_TASKS_MAX, limits.ID_BYTES))] = None
    filter: Annotated[dict[str, Any] | None, f.nullable(f.task_filter)] = None
    limit: Annotated[int | None, f.nullable(f.integer(1))] = None
    delay_ms: DurationMs = 0
    alone: Flag = False


@attrs.frozen
class PurgeTasks(Message):
    TYPE = 0x0E
    rid: Rid
    operation: Id
    ids: Annotated[list[bytes] | None, f.nullable(f.bytes_array(limits.BATCH_TASKS_MAX, limits.ID_BYTES))] = None
    filter: Annotated[dict[str, Any] | None, f.nullable(f.task_filter)] = None
    limit: Annotated[int | None, f.nullable(f.integer(1))] = None


@attrs.frozen
class BulkReply(Message):
    """What RetryReply and PurgeReply have in common: items by id, or the job's status.

    job: JobStatus; a client asks again with the same operation until it is finished."""

    rid: Rid
    index: Index
    items: MaybeStateItems
    job: Job


@attrs.frozen
class RetryReply(BulkReply):
    TYPE = 0x8D


@attrs.frozen
class PurgeReply(BulkReply):
    TYPE = 0x8E


@attrs.frozen
class BeginJob(Message):
    """Retry, purge or cancel all tasks of a filter, in the background. operation: 16 bytes, the id of the
    job; the same again begins nothing. delay_ms: of a cancel, the grace. as_of_ms: what came later is
    left alone. by: who asks, for people."""

    TYPE = 0x31
    rid: Rid
    operation: Id
    verb: Annotated[str, f.text(64)]
    filter: TaskFilter
    limit: Annotated[int | None, f.nullable(f.integer(1))] = None
    delay_ms: DurationMs = 0
    as_of_ms: Annotated[int | None, f.nullable(f.integer(0, limits.TIME_MS_MAX))] = None
    by: Annotated[str, f.text(limits.KEY_CHARS_MAX)] = ""


@attrs.frozen
class JobReply(Message):
    """What BeginJobReply and StopJobReply have in common. job: a map, see ``Job.status`` in
    tq/statemachine/tasks/bulk_jobs.py."""

    rid: Rid
    index: Index
    job: PlainMap


@attrs.frozen
class BeginJobReply(JobReply):
    TYPE = 0xB1


@attrs.frozen
class StopJob(Message):
    """What it has done stays."""

    TYPE = 0x33
    rid: Rid
    id: Id
    by: Annotated[str, f.text(limits.KEY_CHARS_MAX)] = ""


@attrs.frozen
class StopJobReply(JobReply):
    TYPE = 0xB3


@attrs.frozen
class Jobs(Message):
    """Those under way, then those that are over, the latest first; or the one with this id."""

    TYPE = 0x32
    rid: Rid
    id: Annotated[bytes | None, f.nullable(f.id16)] = None
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))] = None
    min_index: Index = 0


@attrs.frozen
class JobsReply(Message):
    """cursor None: that was all."""

    TYPE = 0xB2
    rid: Rid
    index: Index
    jobs: PlainMaps
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


@attrs.frozen
class DryRun(Message):
    """What BeginJob would do. undos: count them, too."""

    TYPE = 0x37
    LATER = 1
    rid: Rid
    verb: Annotated[str, f.text(64)]
    filter: TaskFilter
    limit: Annotated[int | None, f.nullable(f.integer(1))] = None
    undos: Flag = False


@attrs.frozen
class DryRunReply(Message):
    """is_whole: there are no more than ``count``. tasks: the first of them. as_of_ms: for BeginJob. undos: tasks
    that a cancel would submit, if that was asked."""

    TYPE = 0xB7
    LATER = 1
    rid: Rid
    index: Index
    count: Count
    is_whole: Flag
    tasks: PlainMaps
    as_of_ms: Ms
    undos: Count = 0


@attrs.frozen
class ExplainTask(Message):
    TYPE = 0x0F
    rid: Rid
    id: Id
    min_index: Index = 0


@attrs.frozen
class ExplainReply(Message):
    """why: one sentence. facts: map."""

    TYPE = 0x8F
    rid: Rid
    index: Index
    why: Text
    facts: PlainMap


@attrs.frozen
class GroupMembers(Message):
    """The members of a group, in the order of submission. parts, cursor: as of GetTask and ListTasks."""

    TYPE = 0x28
    rid: Rid
    id: Id
    parts: Parts = 0
    limit: Annotated[int, f.integer(1, limits.LIST_TASKS_MAX)] = 100
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))] = None
    min_index: Index = 0


@attrs.frozen
class GroupMembersReply(Message):
    """members: maps as in GetReply, with ``step`` besides."""

    TYPE = 0xA8
    rid: Rid
    index: Index
    members: PlainMaps
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


# ---- workers ---------------------------------------------------------------------------------------


@attrs.frozen
class RegisterWorker(Message):
    TYPE = 0x06
    rid: Rid
    session: Id
    name: Name
    types: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX, 1), limits.SESSION_TYPES_MAX)]
    queues: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX, 1), limits.SESSION_QUEUES_MAX)]
    info: Filter = attrs.field(factory=dict)


@attrs.frozen
class RegisterReply(Message):
    TYPE = 0x86
    rid: Rid
    index: Index
    lease_ms: Ms
    heartbeat_ms: Ms
    session_ms: Ms


@attrs.frozen
class DeregisterWorker(Message):
    TYPE = 0x07
    rid: Rid
    session: Id


@attrs.frozen
class DeregisterReply(Message):
    TYPE = 0x87
    rid: Rid
    index: Index


@attrs.frozen
class ClaimTask(Message):
    """Parked up to wait_ms when nothing is ready. queues empty: those of the session. slots: how many of max_n can
    begin at once, the others are held ahead; null: all of them."""

    TYPE = 0x03
    LATER = 1
    rid: Rid
    session: Id
    seq: Count
    queues: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX, 1), limits.SESSION_QUEUES_MAX)]
    max_n: Annotated[int, f.integer(1, limits.CLAIM_TASKS_MAX)]
    wait_ms: Annotated[int, f.integer(0, limits.CLAIM_WAIT_MS_MAX)]
    slots: Annotated[int | None, f.nullable(f.integer(0, limits.CLAIM_TASKS_MAX))] = None


@attrs.frozen
class ClaimReply(Message):
    TYPE = 0x83
    rid: Rid
    index: Index
    grants: Annotated[list[Any], f.grants]


@attrs.frozen
class GetInputs(Message):
    """More of the results that a granted task takes. cursor: of the grant, or of the last reply."""

    TYPE = 0x2C
    rid: Rid
    session: Id
    id: Id
    fence: Count
    cursor: Annotated[bytes, f.byte_string(1_024)]


@attrs.frozen
class InputsReply(Message):
    """rows: as in the grant; None: the attempt is over. cursor None: that was all."""

    TYPE = 0xAC
    rid: Rid
    index: Index
    rows: Annotated[list[Any] | None, f.nullable(f.input_rows)]
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


@attrs.frozen
class TaskResult(Message):
    """items: [id, fence, Outcome, body] each (tq/statemachine/commands.py)."""

    TYPE = 0x04
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], f.outcomes]


@attrs.frozen
class ResultReply(Message):
    """items: ReportItem each."""

    TYPE = 0x84
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(_REPORT_ITEM, limits.BATCH_TASKS_MAX)]


@attrs.frozen
class Heartbeat(Message):
    """tasks: [id, fence] of each lease to renew. stats: cpu_percent, rss_bytes, running, slots ... (numbers)."""

    TYPE = 0x05
    rid: Rid
    session: Id
    tasks: Leases
    stats: Filter = attrs.field(factory=dict)


@attrs.frozen
class HeartbeatReply(Message):
    """cancel: [id, fence, grace_ms] to be told to their handlers; lost: [id, fence]
    no longer held; drain: stop claiming."""

    TYPE = 0x85
    rid: Rid
    cancel: Cancels
    lost: Leases
    drain: Flag


@attrs.frozen
class Progress(Message):
    """Progress reports, which only the leader keeps, and log lines of attempts that are timing out or have crashed.

    items: [id, fence, done, total | None, note | None] each.
    last_lines: [id, fence, text] each. Only for brokers with the feature ``last_lines``.
    """

    TYPE = 0x08
    LATER = 1
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], f.array(_PROGRESS, limits.SESSION_TASKS_MAX)]
    last_lines: Annotated[list[list[Any]] | None, f.nullable(f.array(_LAST_LINES, LAST_LINES_ITEMS_MAX))] = None


@attrs.frozen
class ProgressReply(Message):
    TYPE = 0x88
    rid: Rid


@attrs.frozen
class Checkpoint(Message):
    """items: [id, fence, number, data | None] each: what the next attempt shall get. number: rises within an attempt,
    so that one which comes late does not take the place of a later one. data None: nothing any more."""

    TYPE = 0x1B
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], f.array(_CHECKPOINT, limits.SESSION_TASKS_MAX)]


@attrs.frozen
class CheckpointReply(Message):
    """items: as of ResultReply; already: this one or a later one is kept."""

    TYPE = 0x9B
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(_REPORT_ITEM, limits.SESSION_TASKS_MAX)]


@attrs.frozen
class Remember(Message):
    """items: [id, fence, number, row, undo | None, further] each: what later attempts shall know. number: of the row,
    over all attempts. undo: a task that the end of this one submits, unless it completes. further: attempts and crashes
    are counted anew."""

    TYPE = 0x23
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], f.array(_STEP_ROW, limits.BATCH_TASKS_MAX)]


@attrs.frozen
class RememberReply(Message):
    """time_ms: log time of the rows. items: as of ResultReply; already: there is such a row; full: it has too many."""

    TYPE = 0xA3
    rid: Rid
    index: Index
    time_ms: Ms
    items: Annotated[list[Any], f.array(_REPORT_ITEM, limits.BATCH_TASKS_MAX)]


@attrs.frozen
class GetSteps(Message):
    """What a task remembers. cursor: of the grant, or of the last reply; empty: from the beginning."""

    TYPE = 0x24
    rid: Rid
    id: Id
    cursor: Annotated[bytes, f.byte_string(4)] = b""
    min_index: Index = 0


@attrs.frozen
class StepsReply(Message):
    """rows: [log time, row] each; None: there is no such task. cursor None: that was all."""

    TYPE = 0xA4
    rid: Rid
    index: Index
    rows: Annotated[list[Any] | None, f.nullable(f.step_rows)]
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


# ---- monitoring and administration -----------------------------------------------------------------


@attrs.frozen
class Queues(Message):
    TYPE = 0x10
    rid: Rid
    min_index: Index = 0


@attrs.frozen
class QueuesReply(Message):
    """queues: maps with name, waiting, scheduled, pending {low, normal, high},
    running, oldest_ready_ms, settings ..."""

    TYPE = 0x90
    rid: Rid
    index: Index
    queues: PlainMaps


@attrs.frozen
class SetQueue(Message):
    """changes: map of settings to change (tq/statemachine/queues/queue_settings.py), null: back to the default. by: who
    asks, for people. operation: 16 bytes."""

    TYPE = 0x11
    rid: Rid
    operation: Id
    queue: Name
    changes: Annotated[dict[str, Any], f.queue_changes]
    by: Annotated[str, f.text(limits.KEY_CHARS_MAX, 1)]


@attrs.frozen
class SetQueueReply(Message):
    """settings: all that the queue has now."""

    TYPE = 0x91
    rid: Rid
    index: Index
    settings: PlainMap


@attrs.frozen
class Workers(Message):
    TYPE = 0x12
    rid: Rid


@attrs.frozen
class WorkersReply(Message):
    TYPE = 0x92
    rid: Rid
    index: Index
    workers: PlainMaps


@attrs.frozen
class DrainWorker(Message):
    """An operator asks a worker to finish what it runs and end. worker: its name, or
    the id of its session in hexadecimal."""

    TYPE = 0x35
    rid: Rid
    worker: Name


@attrs.frozen
class DrainWorkerReply(Message):
    """sessions: which will be told, with their next heartbeat."""

    TYPE = 0xB5
    rid: Rid
    index: Index
    sessions: Ids


@attrs.frozen
class Stats(Message):
    TYPE = 0x13
    rid: Rid


@attrs.frozen
class StatsReply(Message):
    TYPE = 0x93
    rid: Rid
    index: Index
    stats: PlainMap


@attrs.frozen
class WhoAmI(Message):
    """What the key of this connection may do."""

    TYPE = 0x30
    rid: Rid


@attrs.frozen
class WhoAmIReply(Message):
    """name: of the key; empty: it showed none, and none is needed. queues: patterns; none: all."""

    TYPE = 0xB0
    rid: Rid
    name: Annotated[str, f.text(256)]
    permissions: Annotated[list[str], f.array(f.text(64), 64)]
    queues: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX), limits.KEY_QUEUES_MAX)]


@attrs.frozen
class LogIn(Message):
    """Something to show in place of the key of this connection (``tq/auth/logins.py``)."""

    TYPE = 0x3C
    rid: Rid


@attrs.frozen
class LogInReply(Message):
    """login None: this connection has shown no key."""

    TYPE = 0xBC
    rid: Rid
    login: Annotated[str | None, f.nullable(f.text(256))]


@attrs.frozen
class Failures(Message):
    """A request for dead and retrying tasks, grouped by error.

    compensated: add the key of that name to each group. Clients of version 0.3.0 reject unknown keys.
    """

    TYPE = 0x36
    LATER = 1
    rid: Rid
    compensated: Flag = False


@attrs.frozen
class FailuresReply(Message):
    """is_whole: all that failed is in it, not only the latest."""

    TYPE = 0xB6
    rid: Rid
    index: Index
    failures: PlainMaps
    is_whole: Flag


@attrs.frozen
class History(Message):
    """What happened lately: the last hour in steps of 10 s, or the last day in minutes. queue: nil: all of them."""

    TYPE = 0x34
    rid: Rid
    is_day: Flag = False
    queue: Annotated[str | None, f.nullable(f.text(limits.NAME_CHARS_MAX, 1))] = None


@attrs.frozen
class HistoryReply(Message):
    TYPE = 0xB4
    rid: Rid
    history: PlainMap


@attrs.frozen
class ClusterStatus(Message):
    TYPE = 0x14
    rid: Rid


@attrs.frozen
class ClusterStatusReply(Message):
    TYPE = 0x94
    rid: Rid
    status: PlainMap


@attrs.frozen
class ChangeCluster(Message):
    """change "transfer", {"from": who leads as far as is known, or nil, "to": who
    shall lead, or nil}: another node leads.

    change "replace", {"node": which, "incarnation": of its new data directory, or nil}: that counts for the node from
    now on; nil asks whether that could be done. It is done when this is answered, and may be sent again.

    change "add", {"node": which}: a new node that waits for it follows, and votes when it has kept up and the number of
    voters stays odd. change "remove", the same: it goes, after its successor votes if there is one; that is begun when
    this is answered.

    change "plan", {"add": [ids], "remove": [ids]}: what that would lead to, and nothing is done.

    A transfer is begun when this is answered, and done when CLUSTER_STATUS names another leader. It may be sent again:
    where another node than ``from`` leads it is done."""

    TYPE = 0x15
    rid: Rid
    change: Annotated[str, f.text(64)]
    arguments: PlainMap


@attrs.frozen
class ChangeClusterReply(Message):
    """{"leader": who leads now, "to": who shall lead next, or nil: nothing is left to be done}, or of a new node or
    directory {"cluster": its id, "index": of the entry that admits it, "members": incarnations by node}, or of a
    removal {"members": ids}, or of a plan {"members": ids, "voters": ids, "steps": [who votes after each step],
    "replaced": ids}."""

    TYPE = 0x95
    rid: Rid
    answer: PlainMap


@attrs.frozen
class Subscribe(Message):
    """Events from now on, or behind ``after`` = [index, ordinal] if the replay buffer still has it.

    id: of one task only, else all. only: [queue, type, kinds], None and no kinds: all of them. The reply comes first,
    then Event frames that name this rid."""

    TYPE = 0x16
    LATER = 1
    rid: Rid
    id: Annotated[bytes | None, f.nullable(f.id16)] = None
    after: Annotated[list[int] | None, f.nullable(f.row(f.integer(), f.integer()))] = None
    only: Annotated[list[Any] | None, f.nullable(_EVENTS)] = None


@attrs.frozen
class SubscribeReply(Message):
    """complete: nothing between ``after`` and now was lost."""

    TYPE = 0x96
    rid: Rid
    index: Index
    complete: Flag


@attrs.frozen
class Unsubscribe(Message):
    """subscription: the rid of the Subscribe."""

    TYPE = 0x17
    rid: Rid
    subscription: Rid


@attrs.frozen
class UnsubscribeReply(Message):
    TYPE = 0x97
    rid: Rid


@attrs.frozen
class Backup(Message):
    """A part of a copy of the state that this node has. backup: nil begins one, which is answered at once; else which.
    offset: where the part begins. min_index: what a new one must hold. members: its first part shall name them."""

    TYPE = 0x18
    LATER = 1
    rid: Rid
    backup: Annotated[bytes | None, f.nullable(f.id16)] = None
    offset: Count = 0
    min_index: Index = 0
    members: Flag = False


@attrs.frozen
class BackupReply(Message):
    """index: of the last entry in it. size: of all parts; nil: it is being made,
    ask again. digest: BLAKE2b-256 of them. members: with the first part, if it was
    begun so, the nodes of the cluster, each ``[id, address for nodes, address for clients]``."""

    TYPE = 0x98
    LATER = 1
    rid: Rid
    index: Index
    backup: Id
    size: Annotated[int | None, f.nullable(f.integer())]
    digest: Annotated[bytes, f.byte_string(32)]
    data: Annotated[bytes, f.byte_string(limits.SNAPSHOT_PART_BYTES)]
    members: Annotated[list[list[str]] | None, f.nullable(f.array(_MEMBER, limits.RAFT_MEMBERS_MAX))] = None


# ---- keys and audit --------------------------------------------------------------------------------


@attrs.frozen
class Keys(Message):
    """change "list": all keys. "create" {"id", "name", "secret": [scheme, hash], "permissions", "queues",
    "expires_in_ms", "rate"}. "revoke" {"key": id or name}. "rotate" {"key", "secret", "keep_ms": so long the old secret
    is good}. "index": only the index; who has applied that knows all keys."""

    TYPE = 0x19
    rid: Rid
    change: Annotated[str, f.text(64)]
    arguments: PlainMap = attrs.field(factory=dict)


@attrs.frozen
class KeysReply(Message):
    """keys: maps; the one that was changed, or all."""

    TYPE = 0x99
    rid: Rid
    index: Index
    keys: PlainMaps


@attrs.frozen
class Audit(Message):
    """What was changed, the newest first. before: number of the last row that one has. filter: map of "by",
    "what" (or its beginning), "since_ms"."""

    TYPE = 0x1A
    rid: Rid
    before: Annotated[int | None, f.nullable(f.integer())] = None
    filter: Filter = attrs.field(factory=dict)


@attrs.frozen
class AuditReply(Message):
    """rows: maps. before: for the next page; None: that was all. A page may be empty and still have it."""

    TYPE = 0x9A
    rid: Rid
    index: Index
    rows: PlainMaps
    before: Annotated[int | None, f.nullable(f.integer())]


# ---- schedules -------------------------------------------------------------------------------------


@attrs.frozen
class Crons(Message):
    """All schedules; or the one of this name, or none. limit: a page of them, behind the name ``after``."""

    TYPE = 0x20
    LATER = 2
    rid: Rid
    name: Annotated[str | None, f.nullable(f.text(limits.NAME_CHARS_MAX, 1))] = None
    min_index: Index = 0
    limit: Annotated[int | None, f.nullable(f.integer(1, limits.CRONS_PAGE_MAX))] = None
    after: Annotated[str, f.text(limits.NAME_CHARS_MAX)] = ""


@attrs.frozen
class CronsReply(Message):
    """crons: maps, by name. next: of a page: ``after`` of the next one; None: that was all. A page may be short, or
    empty, and still have it."""

    TYPE = 0xA0
    LATER = 1
    rid: Rid
    index: Index
    crons: PlainMaps
    next: Annotated[str | None, f.nullable(f.text(limits.NAME_CHARS_MAX))] = None


@attrs.frozen
class SetCron(Message):
    """change "set" {"plan": map}. "remove", "resume" {}. "pause" {"reason"}. "run" {}: submit its task now; its
    id is that of the operation. All: "by"."""

    TYPE = 0x21
    rid: Rid
    operation: Id
    name: Name
    change: Annotated[str, f.text(64)]
    arguments: PlainMap = attrs.field(factory=dict)


@attrs.frozen
class SetCronReply(Message):
    """cron: as it is then; nil: removed."""

    TYPE = 0xA1
    rid: Rid
    index: Index
    cron: Annotated[dict[str, Any] | None, f.nullable(f.plain_map)]


@attrs.frozen
class DeclareCrons(Message):
    """All schedules that the app of this worker has in its code: [name, plan] each."""

    TYPE = 0x22
    rid: Rid
    session: Id
    crons: Annotated[
        list[list[Any]], f.array(f.row(f.text(limits.NAME_CHARS_MAX, 1), f.plain_map), limits.CRONS_DECLARED_MAX)
    ]


@attrs.frozen
class DeclareCronsReply(Message):
    """items: an error or nil each, in order."""

    TYPE = 0xA2
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(f.nullable(f.error), limits.CRONS_DECLARED_MAX)]


# ---- publish/subscribe and the key-value store -----------------------------------------------------


@attrs.frozen
class Tell(Message):
    """To whoever listens now; nobody keeps it. words: [topic, key, data] each. A topic is named as a queue is."""

    TYPE = 0x38
    rid: Rid
    words: Annotated[list[list[Any]], f.array(_PUBLISHED_MESSAGE, limits.PUBSUB_MESSAGES_MAX)]


@attrs.frozen
class TellReply(Message):
    """reached: how many listeners, counted for each word."""

    TYPE = 0xB8
    rid: Rid
    reached: Count


@attrs.frozen
class Hear(Message):
    """What was told since. ear: who listens, an id that he has made. topics: [topic, key] each, nil for all keys; none:
    he listens no more. after: ``last`` of the reply before, 0 at first."""

    TYPE = 0x39
    rid: Rid
    ear: Id
    topics: Annotated[list[list[Any]], f.array(_TOPIC, limits.PUBSUB_TOPICS_MAX)]
    after: Count
    wait_ms: DurationMs = 0


@attrs.frozen
class HearReply(Message):
    """last: number of the last word in it. There are fewer words than that number has risen: some were lost."""

    TYPE = 0xB9
    rid: Rid
    last: Count
    words: Annotated[list[list[Any]], f.array(_PUBLISHED_MESSAGE, limits.PUBSUB_SUBSCRIBER_BYTES_MAX)]


@attrs.frozen
class ChangeNotes(Message):
    """Values under keys, each for a time. items: [what, key, body, ttl_ms] each; what: 0 set (body: bytes), 1 remove, 2
    keep for another time, 3 count a member (body: text). ranks: of each: it is not set where a higher one stands; or
    None."""

    TYPE = 0x3A
    LATER = 1
    rid: Rid
    items: Annotated[list[list[Any]], f.array(_KEY_VALUE_CHANGE, limits.BATCH_TASKS_MAX)]
    ranks: Annotated[list[int | None] | None, f.nullable(f.array(f.nullable(f.integer()), limits.BATCH_TASKS_MAX))] = (
        None
    )


@attrs.frozen
class ChangeNotesReply(Message):
    """items: 1 if there was one before, else 0; 2: a higher rank stands there, and it was not set; of a count the place
    of the member, 0 if the key is gone since."""

    TYPE = 0xBA
    rid: Rid
    index: Index
    items: Annotated[list[int], f.array(f.integer(), limits.BATCH_TASKS_MAX)]


@attrs.frozen
class ReadNotes(Message):
    """after: wait until one of them was written behind this index, for ``wait_ms`` at most."""

    TYPE = 0x3B
    rid: Rid
    keys: Annotated[list[str], f.array(f.text(limits.KEY_CHARS_MAX, 1), limits.BATCH_TASKS_MAX)]
    after: Index = 0
    wait_ms: DurationMs = 0
    min_index: Index = 0


@attrs.frozen
class ReadNotesReply(Message):
    """notes: value or nil of the first keys, as many as fit; one at least."""

    TYPE = 0xBB
    rid: Rid
    index: Index
    notes: Annotated[
        list[bytes | None], f.array(f.nullable(f.byte_string(limits.RESULT_BYTES_MAX)), limits.BATCH_TASKS_MAX)
    ]


# ---- abandoning requests ---------------------------------------------------------------------------


@attrs.frozen
class GiveUp(Message):
    """Nobody waits for the answer to ``request``, a rid of this connection, any more: what is parked is answered now.

    claim: [session, seq] where that was a claim: what was granted to it and is still held goes back, uncounted."""

    TYPE = 0x1D
    rid: Rid
    request: Rid
    claim: Annotated[list[Any] | None, f.nullable(f.row(f.id16, f.integer()))] = None


@attrs.frozen
class GiveUpReply(Message):
    TYPE = 0x9D
    rid: Rid


# ---- pushes and errors -----------------------------------------------------------------------------


@attrs.frozen
class GoAway(Message):
    """The broker stops: no new requests are taken, those in flight are answered."""

    TYPE = 0x40
    reason: Text
    leader: Address = None


@attrs.frozen
class CancelRunning(Message):
    """Pushed to the connection that claimed: tell the handlers. tasks: [id, fence, grace_ms]."""

    TYPE = 0x41
    session: Id
    tasks: Cancels


@attrs.frozen
class Event(Message):
    """events: [index, ordinal, kind, id, time_ms, queue, type, fence, extra] each.
    last: the subscription is over (too slow)."""

    TYPE = 0x42
    subscription: Rid
    events: Annotated[list[list[Any]], f.array(_EVENT, limits.EVENTS_REPLAY_MAX)]
    last: Flag = False


@attrs.frozen
class Nodes(Message):
    """Where clients reach the nodes of the cluster: after HELLO, and when that changes, to who names the feature.
    several: more than one of them vote, which stays so."""

    TYPE = 0x43
    addresses: Annotated[list[str], f.array(f.text(256), 64)]
    several: Annotated[bool, f.flag] = False


@attrs.frozen
class ErrorReply(Message):
    """error: tq.errors.to_wire form. rid None: the connection as a whole; it is then closed."""

    TYPE = 0xFF
    rid: Annotated[int | None, f.nullable(f.rid)]
    error: Error
