"""The client protocol's messages. Each is a frozen class with a type number.

A request has a type number in ``codec.REQUEST_TYPES`` and starts with a request id ``rid`` (0 .. 2**32 - 1) chosen by
the sender. Its reply has the type ``number | 0x80`` and starts with the same ``rid``. Any request can get an
``ErrorReply``. Messages that the broker pushes use the numbers 0x40 .. 0x4F and have no ``rid``.

The body is a CBOR array of the fields in declaration order. Trailing fields with a default may be omitted. Times are in
milliseconds, and an ``Id`` is 16 bytes. A reply's ``index`` is the applied index at which the broker answered.

``tq.protocol.codec`` derives the validation of each field from its annotation at import time, so each class fully
defines its message. Class names and field names are part of the public protocol.
"""

from __future__ import annotations

import enum
from typing import Annotated, Any, ClassVar, Final

import attrs

from tq import limits
from tq.auth.permissions import NONE
from tq.model.chart_data import ClusterHistory
from tq.model.explain_facts import WireFacts
from tq.model.hooks import HOOK_STATES, HookView
from tq.model.named_limits import FIRST_REQUEST, LimitView
from tq.model.views import QueueSettingsView, QueueView, TaskView, WorkerView
from tq.protocol import fields as f
from tq.protocol.access import (
    ADMIN,
    OPERATE,
    READ,
    SCHEDULE,
    SUBMIT,
    WORK,
    WORKER_ACTION,
    AccessRule,
    filter_queues,
    task_queues,
)
from tq.protocol.outcomes import LOG_BYTES_MAX

PROTOCOL_VERSION = 1
EVENT_KINDS_MAX = 64
"""The maximum number of event kinds that a subscription can filter by."""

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
RUNNING_STEPS_MAX = 2_000  # Per heartbeat.
_RUNNING_STEP = f.row(f.integer(), f.text(limits.NAME_CHARS_MAX), f.integer(0, limits.DURATION_MS_MAX))
_CHECKPOINT = f.row(f.id16, f.integer(), f.integer(), f.nullable(f.byte_string(limits.CHECKPOINT_BYTES_MAX)))
_VALUE_NAME = f.text(limits.NAME_CHARS_MAX, 1)
_VALUE_CONTENT = (f.text(limits.CONTENT_TYPE_CHARS_MAX), f.byte_string(limits.VALUE_BYTES_MAX))
_VALUE_WRITE = f.row(f.id16, f.integer(), f.integer(), _VALUE_NAME, *_VALUE_CONTENT)
_STORED_VALUE = f.row(_VALUE_NAME, f.integer(), *_VALUE_CONTENT)
_STEP_ROW = f.row(
    f.id16, f.integer(), f.integer(), f.byte_string(limits.STEP_LOG_ROW_BYTES_MAX), f.nullable(f.byte_string(limits.SPEC_BYTES_MAX)), f.flag
)  # fmt: skip
_EVENT = f.row(
    f.integer(), f.integer(), f.integer(0, 255), f.id16, f.integer(), f.text(256), f.text(256), f.integer(), f.plain
)
_STREAM_ENTRY = f.row(f.integer(), f.nullable(f.id16), f.byte_string(limits.PUBSUB_MESSAGE_BYTES_MAX))
_PUBLISHED_MESSAGE = f.row(f.text(256), f.text(256), f.byte_string(limits.PUBSUB_MESSAGE_BYTES_MAX))
_KEY_VALUE_CHANGE = f.row(
    f.integer(0, 3), f.text(limits.KEY_CHARS_MAX, 1), f.plain, f.integer(0, limits.DURATION_MS_MAX)
)
_SIGNAL = f.row(f.integer(), f.integer(), f.text(limits.CONTENT_TYPE_CHARS_MAX), f.byte_string(limits.SIGNAL_BYTES_MAX))
_MEMBER = f.row(f.text(limits.NAME_CHARS_MAX), f.text(256), f.text(256))
_TOPIC = f.row(f.text(256), f.nullable(f.text(256)))
_MAYBE_NAME = f.nullable(f.text(limits.NAME_CHARS_MAX, 1))
_EVENTS = f.row(_MAYBE_NAME, _MAYBE_NAME, f.array(f.integer(0, 255), EVENT_KINDS_MAX))
_LIMIT_DECLARATION = f.row(f.limit_name, f.text(64), f.text(64))
_CHARGE_NUMBER_MAX = (1 << 32) - 1
_SETTLEMENTS = f.array(
    f.row(
        f.id16, f.integer(), f.integer(0, _CHARGE_NUMBER_MAX),
        f.array(f.row(f.limit_name, f.integer(0, limits.LIMIT_UNITS_MAX)), f.LIMIT_USES_MAX), f.flag,
        f.nullable(f.row(f.limit_name, f.limit_key, f.integer(0, limits.DURATION_MS_MAX))),
    ),
    limits.BATCH_TASKS_MAX,
)  # fmt: skip
_LIMIT_DECLARATIONS = f.array(_LIMIT_DECLARATION, limits.NAMED_LIMITS_MAX)
_HOOK_DECLARATION = f.row(
    f.text(limits.NAME_CHARS_MAX, 1), f.array(f.text(limits.NAME_CHARS_MAX, 1), limits.SESSION_QUEUES_MAX + 1),
    f.array(f.text(64), len(HOOK_STATES)), f.byte_string(limits.HOOK_TASK_BYTES_MAX),
)  # fmt: skip
_BATCH_RULE = f.row(
    f.text(limits.NAME_CHARS_MAX, 1), f.integer(1, limits.BATCH_ITEMS_MAX), f.integer(0, limits.BATCH_WAIT_MS_MAX),
    f.array(f.limit_name, limits.SHARED_LIMITS_MAX),
)  # fmt: skip
StateItems = Annotated[list[Any], f.array(_STATE_ITEM, limits.BATCH_TASKS_MAX)]
MaybeStateItems = Annotated[list[Any] | None, f.nullable(f.array(_STATE_ITEM, limits.BATCH_TASKS_MAX))]
Job = Annotated[
    list[Any] | None, f.nullable(f.row(f.id16, f.integer(0, 255), f.integer(), f.nullable(f.integer()), f.flag))
]
Cancels = Annotated[list[list[Any]], f.array(f.row(f.id16, f.integer(), f.integer()), limits.SESSION_TASKS_MAX)]
Leases = Annotated[list[list[Any]], f.leases]
_MAPS = f.array(f.plain_map, limits.NAMES_MAX)
PlainMaps = Annotated[list[dict[str, Any]], _MAPS]
OneTask = Annotated[TaskView, f.plain_map]
TaskViews = Annotated[list[TaskView], _MAPS]


@attrs.frozen
class Message:
    """The base class of all messages.

    ``LATER`` is the number of trailing fields added after the first release. ``LATEST`` is how many of those were added
    in a later release than the others.
    """

    TYPE: ClassVar[int]
    LATER: ClassVar[int] = 0
    LATEST: ClassVar[int] = 0


class ServedBy(enum.Enum):
    """The nodes that can serve a request. ``tq/broker/core/routing.py`` decides what the other nodes do with it."""

    LEADER = enum.auto()
    ANY_NODE = enum.auto()


LEADER, ANY_NODE = ServedBy


@attrs.frozen
class Request(Message):
    """The base class of all requests. Each one must declare its own ``ACCESS`` and ``SERVED_BY``.

    Attributes:
        CREATES_WORK: Whether the request can make a task runnable. ``tq.testing.inline`` then runs that task before the
            call returns.
    """

    ACCESS: ClassVar[AccessRule]
    SERVED_BY: ClassVar[ServedBy]
    CREATES_WORK: ClassVar[bool] = False

    def __init_subclass__(cls) -> None:
        for name in ("ACCESS", "SERVED_BY"):
            if name not in vars(cls):
                raise TypeError(f"the request {cls.__name__} must declare {name}, which has no default")

    @property
    def needs_leader(self) -> bool:
        """Whether only the leader can serve this request with its current field values."""
        return self.SERVED_BY is LEADER or getattr(self, "linearizable", False)


# ---- connection setup ------------------------------------------------------------------------------


@attrs.frozen
class Hello(Request):
    """The first frame of a connection. ``features`` lists what the client supports, and ``auth`` is None or ["key",
    key].
    """

    TYPE = 0x01
    ACCESS = AccessRule(NONE)
    SERVED_BY = ANY_NODE
    rid: Rid
    version_min: Annotated[int, f.integer(0, 65_535)]
    version_max: Annotated[int, f.integer(0, 65_535)]
    client: Annotated[str, f.text(256)]
    features: Annotated[list[str], f.array(f.text(64), 256)] = attrs.field(factory=list)
    auth: Annotated[list[Any] | None, f.nullable(f.array(f.plain, 8))] = None


FORWARDED_FOR: Final = " for "
"""In ``Hello.client``, precedes the address of the client that a proxy acts for. A node trusts only its own web UI."""


@attrs.frozen
class HelloReply(Message):
    """The handshake reply.

    ``limits`` maps the lowercase names in ``tq.limits`` to values. ``leader`` is the leader's client address, if known.
    """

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
class Ping(Request):
    TYPE = 0x1F
    ACCESS = AccessRule(NONE)
    SERVED_BY = ANY_NODE
    rid: Rid


@attrs.frozen
class PingReply(Message):
    TYPE = 0x9F
    rid: Rid
    index: Index


# ---- tasks -----------------------------------------------------------------------------------------


@attrs.frozen
class SubmitTask(Request):
    """A request to submit tasks.

    specs: encoded task specs, see tq/model/task_spec.py. groups: see ``SubmitGroups`` in tq/statemachine/commands.py. A
    request with groups is atomic. by: [id, fence] of a running task that is adding members to its own group.
    """

    TYPE = 0x02
    ACCESS = AccessRule(SUBMIT, "submitting tasks")
    SERVED_BY = LEADER
    CREATES_WORK = True
    LATER = 2
    rid: Rid
    specs: Annotated[list[bytes], f.bytes_array(limits.BATCH_TASKS_MAX)]
    atomic: Flag = False
    groups: Annotated[list[list[Any]] | None, f.nullable(f.array(_GROUP, limits.BATCH_GROUPS_MAX))] = None
    by: Annotated[list[Any] | None, f.nullable(f.row(f.id16, f.integer()))] = None


@attrs.frozen
class SubmitReply(Message):
    """One ``SubmitItem`` (tq/statemachine/results.py) per task and per group.

    ``index`` is the index of the log entry.
    """

    TYPE = 0x82
    LATER = 1
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(_SUBMIT_ITEM, limits.BATCH_TASKS_MAX)]
    groups: Annotated[list[Any] | None, f.nullable(f.array(_SUBMIT_ITEM, limits.BATCH_GROUPS_MAX))] = None


@attrs.frozen
class GetTask(Request):
    """A request for one task. ``parts`` is a bit mask: 1 payload, 2 result, 4 history, 8 inputs."""

    TYPE = 0x09
    ACCESS = AccessRule(SUBMIT | READ, "reading a task")
    SERVED_BY = ANY_NODE
    rid: Rid
    id: Id
    parts: Annotated[int, f.integer(0, 15)] = 7
    min_index: Index = 0
    linearizable: Flag = False


@attrs.frozen
class GetReply(Message):
    """A task as a map of field names to values. See ``TaskView`` in tq/model/views.py."""

    TYPE = 0x89
    rid: Rid
    index: Index
    task: OneTask


@attrs.frozen
class GetStates(Request):
    """A request for only the states of many tasks and groups."""

    TYPE = 0x3D
    ACCESS = AccessRule(SUBMIT | READ, "reading tasks")
    SERVED_BY = ANY_NODE
    rid: Rid
    ids: Annotated[list[bytes], f.array(f.id16, limits.BATCH_TASKS_MAX)]
    min_index: Index = 0


@attrs.frozen
class StatesReply(Message):
    """The state names in the order of ``ids``, with None for an unknown id."""

    TYPE = 0xBD
    rid: Rid
    index: Index
    states: Annotated[list[str | None], f.array(f.nullable(f.text(64)), limits.BATCH_TASKS_MAX)]


@attrs.frozen
class ListTasks(Request):
    """A request for a page of tasks.

    filter: see tq/statemachine/views/filters.py. cursor: the cursor from the previous reply. oldest_first: sort in
    ascending order by id, or by end time for finished tasks. payload_bytes: how many leading bytes of each payload to
    include.
    """

    TYPE = 0x0A
    ACCESS = AccessRule(READ, "listing tasks")
    SERVED_BY = ANY_NODE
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
    """A page of tasks. ``cursor`` is None on the last page. An empty page may still have a cursor."""

    TYPE = 0x8A
    rid: Rid
    index: Index
    tasks: TaskViews
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


@attrs.frozen
class WaitTask(Request):
    """A request that is answered when the task finishes, or with its current state after ``wait_ms``."""

    TYPE = 0x0B
    ACCESS = AccessRule(SUBMIT | READ, "waiting for a task")
    SERVED_BY = ANY_NODE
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
    task: OneTask


@attrs.frozen
class Settle(Request):
    """A request to resolve or reject a promise.

    promise: the promise's id, or its spec to create the promise if it does not exist. answer: [outcome, body]. The body
    is as in a completing ``TaskResult``, or the error for a failure. reports_waiter: set ``was_awaited`` in the reply.
    """

    TYPE = 0x25
    ACCESS = AccessRule(SUBMIT, "completing a promise", lambda message: task_queues(message.promise))
    SERVED_BY = LEADER
    CREATES_WORK = True
    LATER = 1
    rid: Rid
    promise: Annotated[bytes, f.byte_string(limits.SPEC_BYTES_MAX)]
    answer: Annotated[list[Any], f.promise_outcome]
    reports_waiter: Flag = False


@attrs.frozen
class SettleReply(Message):
    """The reply to ``Settle``. ``outcome`` is 0 if the request was applied and 1 if it had been applied already."""

    TYPE = 0xA5
    LATER = 1
    rid: Rid
    index: Index
    outcome: Annotated[int, f.integer(0, 255)]
    state: Annotated[int, _STATE]
    was_awaited: Annotated[bool | None, f.nullable(f.flag)] = None


@attrs.frozen
class RunAgain(Request):
    """A request to run a finished task again as a new task.

    ``id`` is the id of the new task. ``rows`` lists the step log rows to copy from the old task, in ascending order.
    """

    TYPE = 0x26
    ACCESS = AccessRule(SUBMIT, "running a task again")
    SERVED_BY = LEADER
    CREATES_WORK = True
    rid: Rid
    id: Id
    task: Id
    rows: Annotated[list[int], f.array(f.integer(), limits.STEP_LOG_ROWS_MAX)]


@attrs.frozen
class RunAgainReply(Message):
    """The state of the new task."""

    TYPE = 0xA6
    rid: Rid
    index: Index
    state: Annotated[int, _STATE]


@attrs.frozen
class Signal(Request):
    """A request to add a signal to a task's mailbox.

    to: the task's id, its unique key, or a spec to submit unless a task holds the spec's unique key. A request with the
    same ``operation``, receiver and name as an earlier one adds nothing.
    """

    TYPE = 0x2A
    ACCESS = AccessRule(SUBMIT, "sending a signal", lambda message: task_queues(message.to))
    SERVED_BY = LEADER
    CREATES_WORK = True
    rid: Rid
    operation: Id
    to: Annotated[bytes | str, f.receiver]
    name: Name
    content_type: Annotated[str, f.text(limits.CONTENT_TYPE_CHARS_MAX)]
    data: Annotated[bytes, f.byte_string(limits.SIGNAL_BYTES_MAX)]


@attrs.frozen
class SignalReply(Message):
    """The id of the task that received the signal, whether the signal is new, and whether it started the task."""

    TYPE = 0xAA
    rid: Rid
    index: Index
    id: Id
    is_new: Flag
    has_started: Flag


@attrs.frozen
class PeekSignal(Request):
    """A request for a task's oldest unread signal that has this name and a number above ``after``.

    The broker waits up to ``wait_ms`` for one. If the log time ``until_ms`` has passed, the reply's time reaches it.
    """

    TYPE = 0x2B
    ACCESS = AccessRule(READ | WORK, "reading a mailbox")
    SERVED_BY = LEADER
    rid: Rid
    id: Id
    name: Name
    after: Count = 0
    wait_ms: Annotated[int, f.integer(0, limits.WAIT_MS_MAX)] = 0
    until_ms: Annotated[int | None, f.nullable(f.integer())] = None
    min_index: Index = 0


@attrs.frozen
class PeekSignalReply(Message):
    """The log time of the last applied entry, and the signal as [number, log time, content type, data] or None."""

    TYPE = 0xAB
    rid: Rid
    index: Index
    time_ms: Ms
    signal: Annotated[list[Any] | None, f.nullable(_SIGNAL)]


@attrs.frozen
class Resolve(Request):
    """A request to continue paused tasks.

    tasks: [id, position of the unmatched record] each. recorded: the name of that record. action: a value of
    ``divergence.Action``. call: the name of the held call to which the action applies, or empty. allow_repeat:
    confirms an action that may repeat a recorded step.
    """

    TYPE = 0x27
    ACCESS = AccessRule(OPERATE, "resolving paused tasks")
    SERVED_BY = LEADER
    CREATES_WORK = True
    rid: Rid
    operation: Id
    tasks: Annotated[list[list[Any]], f.array(f.row(f.id16, f.integer()), limits.BATCH_TASKS_MAX)]
    recorded: Annotated[str, f.text(limits.NAME_CHARS_MAX)]
    action: Annotated[str, f.text(64)]
    call: Annotated[str, f.text(limits.NAME_CHARS_MAX)] = ""
    allow_repeat: Flag = False


@attrs.frozen
class ResolveReply(Message):
    TYPE = 0xA7
    rid: Rid
    index: Index
    items: StateItems


@attrs.frozen
class ListDurable(Request):
    """A request for a page of the unfinished tasks that have a step log, and optionally their counts by status."""

    TYPE = 0x29
    ACCESS = AccessRule(READ, "listing tasks")
    SERVED_BY = ANY_NODE
    rid: Rid
    status: Annotated[str | None, f.nullable(f.text(64))] = None
    queue: Annotated[str | None, _MAYBE_NAME] = None
    type: Annotated[str | None, _MAYBE_NAME] = None
    limit: Annotated[int, f.integer(1, limits.LIST_TASKS_MAX)] = 100
    cursor: Annotated[bytes | None, f.nullable(f.id16)] = None
    counts: Flag = False
    min_index: Index = 0


@attrs.frozen
class ListDurableReply(Message):
    """A page of tasks, newest first. ``cursor`` is None on the last page."""

    TYPE = 0xA9
    rid: Rid
    index: Index
    tasks: Annotated[list[TaskView], f.array(f.plain_map, limits.LIST_TASKS_MAX)]
    cursor: Annotated[bytes | None, f.nullable(f.id16)]
    counts: Annotated[dict[str, int] | None, f.nullable(f.plain_map)]


@attrs.frozen
class CancelTask(Request):
    TYPE = 0x0C
    ACCESS = AccessRule(SUBMIT, "cancelling tasks")
    SERVED_BY = LEADER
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
class RetryTasks(Request):
    """A request to retry tasks by id, or by filter in a bulk job whose id is ``operation``.

    With ``alone``, the tasks that were skipped because of these tasks are not retried.
    """

    TYPE = 0x0D
    ACCESS = AccessRule(OPERATE, "retrying tasks", filter_queues)
    SERVED_BY = LEADER
    CREATES_WORK = True
    LATER = 1
    rid: Rid
    operation: Id
    ids: Annotated[list[bytes] | None, f.nullable(f.bytes_array(limits.BATCH_TASKS_MAX, limits.ID_BYTES))] = None
    filter: Annotated[dict[str, Any] | None, f.nullable(f.task_filter)] = None
    limit: Annotated[int | None, f.nullable(f.integer(1))] = None
    delay_ms: DurationMs = 0
    alone: Flag = False


@attrs.frozen
class PurgeTasks(Request):
    TYPE = 0x0E
    ACCESS = AccessRule(OPERATE, "purging tasks", filter_queues)
    SERVED_BY = LEADER
    rid: Rid
    operation: Id
    ids: Annotated[list[bytes] | None, f.nullable(f.bytes_array(limits.BATCH_TASKS_MAX, limits.ID_BYTES))] = None
    filter: Annotated[dict[str, Any] | None, f.nullable(f.task_filter)] = None
    limit: Annotated[int | None, f.nullable(f.integer(1))] = None


@attrs.frozen
class BulkReply(Message):
    """The base of ``RetryReply`` and ``PurgeReply``. It has ``items`` for a request by id and ``job`` for one by
    filter.

    ``job`` is a ``JobStatus``. The client repeats the request with the same ``operation`` until the job has finished.
    """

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
class BeginJob(Request):
    """A request to retry, purge or cancel all tasks that match a filter in the background.

    operation: the job id, which makes the request idempotent. delay_ms: for a cancel job, the grace period. as_of_ms:
    tasks that are newer than this time are not affected. by: the requester's name, for display.
    """

    TYPE = 0x31
    ACCESS = AccessRule(OPERATE, "starting a bulk operation", filter_queues)
    SERVED_BY = LEADER
    CREATES_WORK = True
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
    """The base of ``BeginJobReply`` and ``StopJobReply``. See ``Job.status`` in tq/statemachine/tasks/bulk_jobs.py."""

    rid: Rid
    index: Index
    job: PlainMap


@attrs.frozen
class BeginJobReply(JobReply):
    TYPE = 0xB1


@attrs.frozen
class StopJob(Request):
    """A request to stop a bulk job. Changes that it has already made are not undone."""

    TYPE = 0x33
    ACCESS = AccessRule(OPERATE, "stopping a bulk operation")
    SERVED_BY = LEADER
    rid: Rid
    id: Id
    by: Annotated[str, f.text(limits.KEY_CHARS_MAX)] = ""


@attrs.frozen
class StopJobReply(JobReply):
    TYPE = 0xB3


@attrs.frozen
class Jobs(Request):
    """A request for the job with this id, or for all running jobs followed by finished jobs, newest first."""

    TYPE = 0x32
    ACCESS = AccessRule(READ | OPERATE, "listing bulk operations")
    SERVED_BY = ANY_NODE
    rid: Rid
    id: Annotated[bytes | None, f.nullable(f.id16)] = None
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))] = None
    min_index: Index = 0


@attrs.frozen
class JobsReply(Message):
    """A page of jobs. ``cursor`` is None on the last page."""

    TYPE = 0xB2
    rid: Rid
    index: Index
    jobs: PlainMaps
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


@attrs.frozen
class DryRun(Request):
    """A request to preview a ``BeginJob``. With ``undos``, compensations are counted too."""

    TYPE = 0x37
    ACCESS = AccessRule(READ | OPERATE, "counting tasks", filter_queues)
    SERVED_BY = LEADER
    LATER = 1
    rid: Rid
    verb: Annotated[str, f.text(64)]
    filter: TaskFilter
    limit: Annotated[int | None, f.nullable(f.integer(1))] = None
    undos: Flag = False


@attrs.frozen
class DryRunReply(Message):
    """A preview of a bulk job.

    is_whole: whether ``count`` covers all matching tasks. tasks: the first matching tasks. as_of_ms: the value to pass
    to ``BeginJob``. undos: the number of compensations that cancelling would submit, if requested.
    """

    TYPE = 0xB7
    LATER = 1
    rid: Rid
    index: Index
    count: Count
    is_whole: Flag
    tasks: TaskViews
    as_of_ms: Ms
    undos: Count = 0


@attrs.frozen
class ExplainTask(Request):
    TYPE = 0x0F
    ACCESS = AccessRule(SUBMIT | READ, "explaining a task")
    SERVED_BY = ANY_NODE
    rid: Rid
    id: Id
    min_index: Index = 0


@attrs.frozen
class ExplainReply(Message):
    """An explanation of a task's state: one sentence in ``why`` and a map of details in ``facts``."""

    TYPE = 0x8F
    rid: Rid
    index: Index
    why: Text
    facts: Annotated[WireFacts, f.plain_map]


@attrs.frozen
class GroupMembers(Request):
    """A request for a group's members in submission order.

    See ``GetTask`` for ``parts``, ``ListTasks`` for ``cursor``.
    """

    TYPE = 0x28
    ACCESS = AccessRule(SUBMIT | READ, "reading a group")
    SERVED_BY = ANY_NODE
    rid: Rid
    id: Id
    parts: Parts = 0
    limit: Annotated[int, f.integer(1, limits.LIST_TASKS_MAX)] = 100
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))] = None
    min_index: Index = 0


@attrs.frozen
class GroupMembersReply(Message):
    """A page of members. Each is a map as in ``GetReply``, with the additional key ``step``."""

    TYPE = 0xA8
    rid: Rid
    index: Index
    members: TaskViews
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


# ---- workers ---------------------------------------------------------------------------------------


@attrs.frozen
class RegisterWorker(Request):
    """A request to open a worker session.

    limits: [name, kind, value] for each named limit that the worker's code declares. Only for brokers with the feature
    ``limits``. If one is rejected, the request fails. hooks: the same for completion hooks and the feature ``hooks``.
    See ``HookDeclaration`` in tq/model/hooks.py. batches: the same for batch tasks and the feature ``batches``. See
    tq/model/batches.py.
    """

    TYPE = 0x06
    ACCESS = AccessRule(
        WORK, WORKER_ACTION, lambda message: [*message.queues, *[name for name, *_ in message.limits or ()]]
    )
    SERVED_BY = LEADER
    LATER = 3
    LATEST = 1
    rid: Rid
    session: Id
    name: Name
    types: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX, 1), limits.SESSION_TYPES_MAX)]
    queues: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX, 1), limits.SESSION_QUEUES_MAX)]
    info: Filter = attrs.field(factory=dict)
    limits: Annotated[list[list[Any]] | None, f.nullable(_LIMIT_DECLARATIONS)] = None
    hooks: Annotated[list[list[Any]] | None, f.nullable(f.array(_HOOK_DECLARATION, limits.SESSION_TYPES_MAX))] = None
    batches: Annotated[list[list[Any]] | None, f.nullable(f.array(_BATCH_RULE, limits.SESSION_TYPES_MAX))] = None


@attrs.frozen
class RegisterReply(Message):
    TYPE = 0x86
    rid: Rid
    index: Index
    lease_ms: Ms
    heartbeat_ms: Ms
    session_ms: Ms


@attrs.frozen
class DeregisterWorker(Request):
    TYPE = 0x07
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    rid: Rid
    session: Id


@attrs.frozen
class DeregisterReply(Message):
    TYPE = 0x87
    rid: Rid
    index: Index


@attrs.frozen
class ClaimTask(Request):
    """A request to claim tasks. It waits for up to ``wait_ms`` if no task is ready.

    queues: if empty, the session's queues. slots: how many of the ``max_n`` tasks can start immediately, or None for
    all. The rest are prefetched. with_waits: whether the reply should have ``waits_ms``. Only for brokers with the
    feature ``durable``.
    """

    TYPE = 0x03
    ACCESS = AccessRule(WORK, WORKER_ACTION, lambda message: message.queues)
    SERVED_BY = LEADER
    LATER = 2
    LATEST = 1
    rid: Rid
    session: Id
    seq: Count
    queues: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX, 1), limits.SESSION_QUEUES_MAX)]
    max_n: Annotated[int, f.integer(1, limits.CLAIM_TASKS_MAX)]
    wait_ms: Annotated[int, f.integer(0, limits.CLAIM_WAIT_MS_MAX)]
    slots: Annotated[int | None, f.nullable(f.integer(0, limits.CLAIM_TASKS_MAX))] = None
    with_waits: Annotated[bool, f.flag] = False


@attrs.frozen
class ClaimReply(Message):
    """The granted tasks. waits_ms: how long each of them had been ready, if the claim asked for that."""

    TYPE = 0x83
    LATER = 1
    rid: Rid
    index: Index
    grants: Annotated[list[Any], f.grants]
    waits_ms: Annotated[list[int] | None, f.nullable(f.array(f.integer(), limits.CLAIM_TASKS_MAX))] = None


@attrs.frozen
class GetInputs(Request):
    """A request for more inputs of a granted task. ``cursor`` comes from the grant or the previous reply."""

    TYPE = 0x2C
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    rid: Rid
    session: Id
    id: Id
    fence: Count
    cursor: Annotated[bytes, f.byte_string(1_024)]


@attrs.frozen
class InputsReply(Message):
    """A page of inputs as in the grant.

    ``rows`` is None if the attempt has ended; ``cursor`` is None on the last page.
    """

    TYPE = 0xAC
    rid: Rid
    index: Index
    rows: Annotated[list[Any] | None, f.nullable(f.input_rows)]
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


@attrs.frozen
class TaskResult(Request):
    """A report of attempt outcomes. Each item is [id, fence, Outcome, body], see tq/statemachine/commands.py."""

    TYPE = 0x04
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], f.outcomes]


@attrs.frozen
class ResultReply(Message):
    """One ``ReportItem`` per reported outcome."""

    TYPE = 0x84
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(_REPORT_ITEM, limits.BATCH_TASKS_MAX)]


@attrs.frozen
class Heartbeat(Request):
    """A worker's heartbeat.

    tasks: [id, fence] for each lease to renew. stats: numeric statistics such as cpu_percent, rss_bytes, running and
    slots. steps: [fence, step name, running time in ms] for each running step. Only for brokers with the feature
    ``running_steps``.
    """

    TYPE = 0x05
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    LATER = 1
    rid: Rid
    session: Id
    tasks: Leases
    stats: Filter = attrs.field(factory=dict)
    steps: Annotated[list[list[Any]] | None, f.nullable(f.array(_RUNNING_STEP, RUNNING_STEPS_MAX))] = None


@attrs.frozen
class HeartbeatReply(Message):
    """The broker's instructions for a worker.

    cancel: [id, fence, grace_ms] for each attempt to cancel. lost: [id, fence] for each lease that the worker no longer
    holds. drain: whether the worker should stop claiming tasks.
    """

    TYPE = 0x85
    rid: Rid
    cancel: Cancels
    lost: Leases
    drain: Flag


@attrs.frozen
class Progress(Request):
    """Progress reports, which only the leader keeps, and log lines of attempts that are timing out or have crashed.

    items: [id, fence, done, total | None, note | None] each.
    last_lines: [id, fence, text] each. Only for brokers with the feature ``last_lines``.
    """

    TYPE = 0x08
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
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
class Checkpoint(Request):
    """A request to save checkpoints for later attempts. Each item is [id, fence, number, data].

    ``number`` increases within an attempt, so a delayed checkpoint cannot overwrite a newer one. If ``data`` is None,
    the checkpoint is cleared.

    Instead of ``items``, the request can have ``values``, which set the stored values of tasks. Each of those is
    [id, fence, number, name, content type, data].
    """

    TYPE = 0x1B
    LATER = 1
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], f.array(_CHECKPOINT, limits.SESSION_TASKS_MAX)]
    values: Annotated[list[list[Any]] | None, f.nullable(f.array(_VALUE_WRITE, limits.SESSION_TASKS_MAX))] = None


@attrs.frozen
class CheckpointReply(Message):
    """Items as in ``ResultReply``. The outcome "already" means that this checkpoint or a newer one is stored."""

    TYPE = 0x9B
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(_REPORT_ITEM, limits.SESSION_TASKS_MAX)]


@attrs.frozen
class GetValues(Request):
    """A request for a task's stored values, or only for the one with ``name``.

    If none of them has a version above ``after``, the broker waits up to ``wait_ms`` for the task to set any value or
    to finish.
    """

    TYPE = 0x2F
    ACCESS = AccessRule(SUBMIT | READ, "reading the values of a task")
    SERVED_BY = ANY_NODE
    rid: Rid
    id: Id
    name: Annotated[str | None, _MAYBE_NAME] = None
    after: Index = 0
    wait_ms: Annotated[int, f.integer(0, limits.WAIT_MS_MAX)] = 0
    min_index: Index = 0


@attrs.frozen
class ValuesReply(Message):
    """The task's type and state, its values as [name, version, content type, data], and the task that replaced it."""

    TYPE = 0xAF
    rid: Rid
    index: Index
    type: Name
    state: Annotated[int, _STATE]
    values: Annotated[list[list[Any]], f.array(_STORED_VALUE, limits.TASK_VALUES_MAX)]
    replaced_by: Annotated[bytes | None, f.nullable(f.id16)]


@attrs.frozen
class Remember(Request):
    """A request to append step log rows. Each item is [id, fence, number, row, undo, further].

    number: the row number, counted across all attempts. undo: a compensation to submit if the task ends without
    completing, or None. further: whether to reset the attempt and crash counts.
    """

    TYPE = 0x23
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], f.array(_STEP_ROW, limits.BATCH_TASKS_MAX)]


@attrs.frozen
class RememberReply(Message):
    """The log time of the rows, and items as in ``ResultReply``.

    The outcome "already" means that the row exists, and "full" that the step log has too many rows.
    """

    TYPE = 0xA3
    rid: Rid
    index: Index
    time_ms: Ms
    items: Annotated[list[Any], f.array(_REPORT_ITEM, limits.BATCH_TASKS_MAX)]


@attrs.frozen
class GetSteps(Request):
    """A request for a task's step log.

    ``cursor`` comes from the grant or the previous reply, or is empty at the start.
    """

    TYPE = 0x24
    ACCESS = AccessRule(SUBMIT | READ | WORK, "reading the steps of a task")
    SERVED_BY = ANY_NODE
    rid: Rid
    id: Id
    cursor: Annotated[bytes, f.byte_string(4)] = b""
    min_index: Index = 0


@attrs.frozen
class StepsReply(Message):
    """A page of [log time, row] pairs.

    ``rows`` is None for an unknown task, and ``cursor`` is None on the last page.
    """

    TYPE = 0xA4
    rid: Rid
    index: Index
    rows: Annotated[list[Any] | None, f.nullable(f.step_rows)]
    cursor: Annotated[bytes | None, f.nullable(f.byte_string(1_024))]


# ---- monitoring and administration -----------------------------------------------------------------


@attrs.frozen
class Queues(Request):
    TYPE = 0x10
    ACCESS = AccessRule(READ | WORK | OPERATE, "listing queues")
    SERVED_BY = ANY_NODE
    rid: Rid
    min_index: Index = 0


@attrs.frozen
class QueuesReply(Message):
    """One map per queue, with keys such as name, waiting, scheduled, pending, running, oldest_ready_ms and settings."""

    TYPE = 0x90
    rid: Rid
    index: Index
    queues: Annotated[list[QueueView], _MAPS]


@attrs.frozen
class SetQueue(Request):
    """A request to change a queue's settings.

    changes: the new values (see tq/statemachine/queues/queue_settings.py). None resets a setting to its default. by:
    the requester's name, for display.
    """

    TYPE = 0x11
    ACCESS = AccessRule(OPERATE, "changing a queue", lambda message: (message.queue,))
    SERVED_BY = LEADER
    rid: Rid
    operation: Id
    queue: Name
    changes: Annotated[dict[str, Any], f.queue_changes]
    by: Annotated[str, f.text(limits.KEY_CHARS_MAX, 1)]


@attrs.frozen
class SetQueueReply(Message):
    """All of the queue's settings after the change."""

    TYPE = 0x91
    rid: Rid
    index: Index
    settings: Annotated[QueueSettingsView, f.plain_map]


@attrs.frozen
class Workers(Request):
    TYPE = 0x12
    ACCESS = AccessRule(READ | OPERATE, "listing workers")
    SERVED_BY = LEADER
    rid: Rid


@attrs.frozen
class WorkersReply(Message):
    TYPE = 0x92
    rid: Rid
    index: Index
    workers: Annotated[list[WorkerView], _MAPS]


@attrs.frozen
class DrainWorker(Request):
    """A request that a worker finish its running tasks and exit. ``worker`` is its name or its session id in hex."""

    TYPE = 0x35
    ACCESS = AccessRule(OPERATE, "draining a worker")
    SERVED_BY = LEADER
    rid: Rid
    worker: Name


@attrs.frozen
class DrainWorkerReply(Message):
    """The sessions that will be told to drain on their next heartbeat."""

    TYPE = 0xB5
    rid: Rid
    index: Index
    sessions: Ids


@attrs.frozen
class Stats(Request):
    TYPE = 0x13
    ACCESS = AccessRule(READ, "reading statistics")
    SERVED_BY = ANY_NODE
    rid: Rid


@attrs.frozen
class StatsReply(Message):
    TYPE = 0x93
    rid: Rid
    index: Index
    stats: PlainMap


@attrs.frozen
class WhoAmI(Request):
    """A request for the permissions of this connection's API key."""

    TYPE = 0x30
    ACCESS = AccessRule(NONE)
    SERVED_BY = ANY_NODE
    rid: Rid


@attrs.frozen
class WhoAmIReply(Message):
    """An API key's name, permissions and queue patterns.

    ``name`` is empty if no key was presented and none is required. An empty ``queues`` allows all queues.
    """

    TYPE = 0xB0
    rid: Rid
    name: Annotated[str, f.text(256)]
    permissions: Annotated[list[str], f.array(f.text(64), 64)]
    queues: Annotated[list[str], f.array(f.text(limits.NAME_CHARS_MAX), limits.KEY_QUEUES_MAX)]


@attrs.frozen
class LogIn(Request):
    """A request for a login token that stands in for this connection's API key. See ``tq/auth/logins.py``."""

    TYPE = 0x3C
    ACCESS = AccessRule(NONE)
    SERVED_BY = ANY_NODE
    rid: Rid


@attrs.frozen
class LogInReply(Message):
    """The login token, or None if the connection did not present an API key."""

    TYPE = 0xBC
    rid: Rid
    login: Annotated[str | None, f.nullable(f.text(256))]


@attrs.frozen
class Failures(Request):
    """A request for dead and retrying tasks, grouped by error.

    compensated: add the key of that name to each group. Clients of version 0.3.0 reject unknown keys.
    """

    TYPE = 0x36
    ACCESS = AccessRule(READ, "listing failures")
    SERVED_BY = ANY_NODE
    LATER = 1
    rid: Rid
    compensated: Flag = False


@attrs.frozen
class FailuresReply(Message):
    """The failure groups. ``is_whole`` is False if they cover only the most recent failures."""

    TYPE = 0xB6
    rid: Rid
    index: Index
    failures: PlainMaps
    is_whole: Flag


@attrs.frozen
class History(Request):
    """A request for recent activity: the last hour in 10 s steps or the last day in minutes, of one queue or of all."""

    TYPE = 0x34
    ACCESS = AccessRule(READ, "reading statistics", lambda message: () if message.queue is None else (message.queue,))
    SERVED_BY = ANY_NODE
    rid: Rid
    is_day: Flag = False
    queue: Annotated[str | None, f.nullable(f.text(limits.NAME_CHARS_MAX, 1))] = None


@attrs.frozen
class HistoryReply(Message):
    TYPE = 0xB4
    rid: Rid
    history: Annotated[ClusterHistory, f.plain_map]


@attrs.frozen
class ClusterStatus(Request):
    TYPE = 0x14
    ACCESS = AccessRule(READ, "reading the cluster status")
    SERVED_BY = ANY_NODE
    rid: Rid


@attrs.frozen
class ClusterStatusReply(Message):
    TYPE = 0x94
    rid: Rid
    status: PlainMap


@attrs.frozen
class ChangeCluster(Request):
    """A request to change the leader or the membership. The arguments depend on ``change``.

    "transfer", {"from": the presumed leader or None, "to": the new leader or None}
        Transfers leadership. The reply means that the transfer has started, and ``ClusterStatus`` shows when it has
        finished. It is safe to repeat, because it does nothing if ``from`` is no longer the leader.
    "replace", {"node": id, "incarnation": that of the new data directory, or None}
        Admits a new data directory for the node. With None, it only checks that this is possible. The change is
            complete
        when the reply arrives, and it is safe to repeat.
    "add", {"node": id}
        Adds a waiting node as a learner. It becomes a voter once it has caught up and the number of voters stays odd.
    "remove", {"node": id}
        Removes a node, after its successor (if any) has become a voter. The reply means that the removal has started.
    "plan", {"add": [ids], "remove": [ids]}
        Returns the steps that these changes would take, without making them.
    """

    TYPE = 0x15
    ACCESS = AccessRule(ADMIN, "changing the cluster")
    SERVED_BY = LEADER
    rid: Rid
    change: Annotated[str, f.text(64)]
    arguments: PlainMap


@attrs.frozen
class ChangeClusterReply(Message):
    """The result of a ``ChangeCluster``. The keys of ``answer`` depend on the change.

    transfer: {"leader": the current leader, "to": the next leader, or None if there is nothing left to do} add,
    replace: {"cluster": the cluster id, "index": that of the admitting entry, "members": incarnations by node} remove:
    {"members": ids} plan: {"members": ids, "voters": ids, "steps": [the voters after each step], "replaced": ids}
    """

    TYPE = 0x95
    rid: Rid
    answer: PlainMap


@attrs.frozen
class Subscribe(Request):
    """A request to stream events. The reply is followed by ``Event`` frames that carry this ``rid``.

    id: a task id, to receive only that task's events. after: [index, ordinal] to resume from, if the replay buffer
    still has that position. only: a [queue, type, kinds] filter. None, or an empty ``kinds``, matches everything.
    """

    TYPE = 0x16
    ACCESS = AccessRule(READ, "subscribing to events")
    SERVED_BY = ANY_NODE
    LATER = 1
    rid: Rid
    id: Annotated[bytes | None, f.nullable(f.id16)] = None
    after: Annotated[list[int] | None, f.nullable(f.row(f.integer(), f.integer()))] = None
    only: Annotated[list[Any] | None, f.nullable(_EVENTS)] = None


@attrs.frozen
class SubscribeReply(Message):
    """The reply to ``Subscribe``. ``complete`` is True if no event since ``after`` was lost."""

    TYPE = 0x96
    rid: Rid
    index: Index
    complete: Flag


@attrs.frozen
class Unsubscribe(Request):
    """A request to end a subscription, identified by the ``rid`` of its ``Subscribe``."""

    TYPE = 0x17
    ACCESS = AccessRule(NONE)
    SERVED_BY = ANY_NODE
    rid: Rid
    subscription: Rid


@attrs.frozen
class UnsubscribeReply(Message):
    TYPE = 0x97
    rid: Rid


@attrs.frozen
class Backup(Request):
    """A request for one part of a backup of this node's state.

    backup: the backup id, or None to start a new backup, in which case the reply is immediate. offset: the byte offset
    of the part. min_index: the lowest log index that a new backup must include. members: whether the first part should
    list the cluster's members. progress: whether a reply without a size should report the preparation's progress.
    """

    TYPE = 0x18
    ACCESS = AccessRule(ADMIN, "creating a backup")
    SERVED_BY = ANY_NODE
    LATER = 2
    LATEST = 1
    rid: Rid
    backup: Annotated[bytes | None, f.nullable(f.id16)] = None
    offset: Count = 0
    min_index: Index = 0
    members: Flag = False
    progress: Flag = False


@attrs.frozen
class BackupReply(Message):
    """One part of a backup.

    index: the index of the last entry in the backup. size: the total size, or None if the backup is still being
    prepared and the client should ask again. digest: the BLAKE2b-256 hash of the whole backup. members: [id, peer
    address, client address] for each node. Only in the first part, and only if requested. prepared: [bytes prepared,
    estimated size]. Only while size is None, and only if requested.
    """

    TYPE = 0x98
    LATER = 2
    LATEST = 1
    rid: Rid
    index: Index
    backup: Id
    size: Annotated[int | None, f.nullable(f.integer())]
    digest: Annotated[bytes, f.byte_string(32)]
    data: Annotated[bytes, f.byte_string(limits.SNAPSHOT_PART_BYTES)]
    members: Annotated[list[list[str]] | None, f.nullable(f.array(_MEMBER, limits.RAFT_MEMBERS_MAX))] = None
    prepared: Annotated[list[int] | None, f.nullable(f.array(f.integer(), 2))] = None


# ---- keys and audit --------------------------------------------------------------------------------


@attrs.frozen
class Keys(Request):
    """A request to list or change API keys. The arguments depend on ``change``.

    "list": returns all keys. "create": {"id", "name", "secret": [scheme, hash], "permissions", "queues",
    "expires_in_ms", "rate"} "revoke": {"key": id or name} "rotate": {"key", "secret", "keep_ms": how long the old
    secret remains valid} "index": returns only the index. A node that has applied that index knows all keys.
    """

    TYPE = 0x19
    ACCESS = AccessRule(ADMIN, "managing keys")
    SERVED_BY = LEADER
    rid: Rid
    change: Annotated[str, f.text(64)]
    arguments: PlainMap = attrs.field(factory=dict)


@attrs.frozen
class KeysReply(Message):
    """The changed API key or all API keys, as maps."""

    TYPE = 0x99
    rid: Rid
    index: Index
    keys: PlainMaps


@attrs.frozen
class Audit(Request):
    """A request for a page of the audit log, newest first.

    before: the number of the last row received. filter: a map with the keys "by", "what" (which also matches as a
    prefix) and "since_ms".
    """

    TYPE = 0x1A
    ACCESS = AccessRule(ADMIN, "reading the audit log")
    SERVED_BY = ANY_NODE
    rid: Rid
    before: Annotated[int | None, f.nullable(f.integer())] = None
    filter: Filter = attrs.field(factory=dict)


@attrs.frozen
class AuditReply(Message):
    """A page of audit rows.

    ``before`` is the next cursor, or None on the last page. An empty page may have a cursor.
    """

    TYPE = 0x9A
    rid: Rid
    index: Index
    rows: PlainMaps
    before: Annotated[int | None, f.nullable(f.integer())]


# ---- schedules -------------------------------------------------------------------------------------


@attrs.frozen
class Crons(Request):
    """A request for all schedules or for the one called ``name``.

    With ``limit``, it returns the page after ``after``.
    """

    TYPE = 0x20
    ACCESS = AccessRule(READ | OPERATE | SCHEDULE, "listing schedules")
    SERVED_BY = ANY_NODE
    LATER = 2
    rid: Rid
    name: Annotated[str | None, f.nullable(f.text(limits.NAME_CHARS_MAX, 1))] = None
    min_index: Index = 0
    limit: Annotated[int | None, f.nullable(f.integer(1, limits.CRONS_PAGE_MAX))] = None
    after: Annotated[str, f.text(limits.NAME_CHARS_MAX)] = ""


@attrs.frozen
class CronsReply(Message):
    """Schedules as maps, sorted by name.

    ``next`` is the ``after`` of the next page, or None on the last page. A short or empty page may still have one.
    """

    TYPE = 0xA0
    LATER = 1
    rid: Rid
    index: Index
    crons: PlainMaps
    next: Annotated[str | None, f.nullable(f.text(limits.NAME_CHARS_MAX))] = None


@attrs.frozen
class SetCron(Request):
    """A request to change a schedule. The arguments depend on ``change`` and always include "by".

    "set" takes {"plan": map} and "pause" takes {"reason"}. "remove", "resume" and "run" take nothing else. "run"
    submits the schedule's task immediately, with ``operation`` as the task id.
    """

    TYPE = 0x21
    ACCESS = AccessRule(OPERATE | SCHEDULE, "changing a schedule")
    SERVED_BY = LEADER
    rid: Rid
    operation: Id
    name: Name
    change: Annotated[str, f.text(64)]
    arguments: PlainMap = attrs.field(factory=dict)


@attrs.frozen
class SetCronReply(Message):
    """The schedule after the change, or None if it was removed."""

    TYPE = 0xA1
    rid: Rid
    index: Index
    cron: Annotated[dict[str, Any] | None, f.nullable(f.plain_map)]


@attrs.frozen
class DeclareCrons(Request):
    """All schedules that the worker's app declares in code, as [name, plan] pairs."""

    TYPE = 0x22
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    rid: Rid
    session: Id
    crons: Annotated[
        list[list[Any]], f.array(f.row(f.text(limits.NAME_CHARS_MAX, 1), f.plain_map), limits.CRONS_DECLARED_MAX)
    ]


@attrs.frozen
class DeclareCronsReply(Message):
    """An error or None for each declared schedule, in order."""

    TYPE = 0xA2
    rid: Rid
    index: Index
    items: Annotated[list[Any], f.array(f.nullable(f.error), limits.CRONS_DECLARED_MAX)]


# ---- named limits ----------------------------------------------------------------------------------


@attrs.frozen
class AcquireLimits(Request):
    """A request to charge the named limits of a step in a running task.

    number: identifies the request within the lease, which makes it safe to repeat. uses: [name, key, cost] each.
    wait_ms: how long the broker may wait for the limits. is_idle: the task has nothing else to do, so the broker stops
    waiting if other tasks come first or if the limits cannot open in time. step: the step's name, for display.
    """

    TYPE = 0x1C
    ACCESS = AccessRule(WORK, WORKER_ACTION, lambda message: [name for name, *_ in message.uses])
    SERVED_BY = LEADER
    rid: Rid
    session: Id
    id: Id
    fence: Count
    number: Annotated[int, f.integer(FIRST_REQUEST, _CHARGE_NUMBER_MAX)]
    uses: Annotated[list[list[Any]], f.limit_uses]
    wait_ms: Annotated[int, f.integer(0, limits.CLAIM_WAIT_MS_MAX)] = 0
    is_idle: Flag = False
    step: Annotated[str, f.text(limits.NAME_CHARS_MAX)] = ""


@attrs.frozen
class AcquireLimitsReply(Message):
    """The outcome is 0 for granted, 1 for waiting, and 2 if the lease has ended.

    A waiting request stays open until it is repeated or settled. delay_ms: the time until it could start, if known.
    """

    TYPE = 0x9C
    rid: Rid
    index: Index
    outcome: Annotated[int, f.integer(0, 255)]
    delay_ms: Annotated[int | None, f.nullable(f.integer())]


@attrs.frozen
class SettleLimits(Request):
    """A request to end charges. Each item is [id, fence, number, used, is_unused, pause].

    See ``Settlement`` in tq/model/named_limits.py.
    """

    TYPE = 0x1E
    ACCESS = AccessRule(WORK, WORKER_ACTION)
    SERVED_BY = LEADER
    rid: Rid
    session: Id
    items: Annotated[list[list[Any]], _SETTLEMENTS]


@attrs.frozen
class SettleLimitsReply(Message):
    """The log time, and for each item how long its task or step must wait after its pause, or 0."""

    TYPE = 0x9E
    rid: Rid
    index: Index
    time_ms: Ms
    delays_ms: Annotated[list[int], f.array(f.integer(), limits.BATCH_TASKS_MAX)]


@attrs.frozen
class Limits(Request):
    """A request for all named limits, or for the one called ``name`` with its most blocked keys or with ``key``."""

    TYPE = 0x2D
    ACCESS = AccessRule(READ | OPERATE, "listing limits", lambda message: [message.name] if message.name else [])
    SERVED_BY = ANY_NODE
    rid: Rid
    name: Annotated[str | None, _MAYBE_NAME] = None
    key: Annotated[str | None, f.limit_key] = None
    min_index: Index = 0


@attrs.frozen
class LimitsReply(Message):
    """Named limits as maps, sorted by name. See ``LimitView`` in tq/model/named_limits.py."""

    TYPE = 0xAD
    rid: Rid
    index: Index
    limits: Annotated[list[LimitView], _MAPS]


@attrs.frozen
class ChangeLimit(Request):
    """A request to change a named limit, or one of its keys.

    change: "set" takes ``kind`` and ``value``, and "pause" takes ``duration_ms``. "unset" and "resume" take nothing.
    """

    TYPE = 0x2E
    ACCESS = AccessRule(OPERATE, "changing a limit", lambda message: (message.name,))
    SERVED_BY = LEADER
    CREATES_WORK = True
    rid: Rid
    name: Name
    change: Annotated[str, f.text(64)]
    key: Annotated[str | None, f.limit_key] = None
    kind: Annotated[str | None, f.nullable(f.text(64))] = None
    value: Annotated[str | None, f.nullable(f.text(64))] = None
    duration_ms: DurationMs = 0


@attrs.frozen
class ChangeLimitReply(Message):
    """The limit after the change, or None if it no longer exists."""

    TYPE = 0xAE
    rid: Rid
    index: Index
    limit: Annotated[LimitView | None, f.nullable(f.plain_map)]


# ---- completion hooks ------------------------------------------------------------------------------


@attrs.frozen
class Hooks(Request):
    """A request to list the completion hooks or, with ``remove``, to delete those that watch this task type."""

    TYPE = 0x3F
    ACCESS = AccessRule(READ | OPERATE, "listing hooks")
    REMOVE_ACCESS = AccessRule(OPERATE, "removing a hook")
    SERVED_BY = ANY_NODE
    rid: Rid
    remove: Annotated[str | None, _MAYBE_NAME] = None
    min_index: Index = 0

    @property
    def needs_leader(self) -> bool:
        return self.remove is not None


@attrs.frozen
class HooksReply(Message):
    """The listed or removed hooks as maps, sorted by type and queue. See ``HookView`` in tq/model/hooks.py."""

    TYPE = 0xBF
    rid: Rid
    index: Index
    hooks: Annotated[list[HookView], _MAPS]


# ---- publish/subscribe and the key-value store -----------------------------------------------------


@attrs.frozen
class Tell(Request):
    """A request to publish messages to the current subscribers. The messages are not stored.

    ``words`` holds the messages as [topic, key, data]. Topic names follow the rules for queue names.
    """

    TYPE = 0x38
    ACCESS = AccessRule(
        SUBMIT | WORK, "publishing messages", lambda message: [topic or key for topic, key, _ in message.words]
    )
    SERVED_BY = LEADER
    rid: Rid
    words: Annotated[list[list[Any]], f.array(_PUBLISHED_MESSAGE, limits.PUBSUB_MESSAGES_MAX)]


@attrs.frozen
class TellReply(Message):
    """The number of subscribers reached, summed over all messages."""

    TYPE = 0xB8
    rid: Rid
    reached: Count


@attrs.frozen
class Hear(Request):
    """A request for the messages published since the previous request.

    ear: the subscriber id, chosen by the client. topics: [topic, key] pairs, where a key of None matches all keys. An
    empty list unsubscribes. after: ``last`` from the previous reply, or 0 in the first request.
    """

    TYPE = 0x39
    ACCESS = AccessRule(
        SUBMIT | READ | WORK,
        "subscribing to messages",
        lambda message: [topic or key or "" for topic, key in message.topics],
    )
    SERVED_BY = LEADER
    rid: Rid
    ear: Id
    topics: Annotated[list[list[Any]], f.array(_TOPIC, limits.PUBSUB_TOPICS_MAX)]
    after: Count
    wait_ms: DurationMs = 0


@attrs.frozen
class HearReply(Message):
    """Published messages. ``last`` is the sequence number of the last one.

    If ``last`` has advanced by more than the number of messages, some were lost.
    """

    TYPE = 0xB9
    rid: Rid
    last: Count
    words: Annotated[list[list[Any]], f.array(_PUBLISHED_MESSAGE, limits.PUBSUB_SUBSCRIBER_BYTES_MAX)]


@attrs.frozen
class ReadStream(Request):
    """A request for a task's retained partial results after an offset. 0 is the stream's start, and None its end."""

    TYPE = 0x3E
    ACCESS = AccessRule(SUBMIT | READ | WORK, "reading partial results", lambda message: [message.queue])
    SERVED_BY = LEADER
    rid: Rid
    queue: Name
    id: Id
    after: Annotated[int | None, f.nullable(f.integer())] = None
    wait_ms: Annotated[int, f.integer(0, limits.WAIT_MS_MAX)] = 0


@attrs.frozen
class ReadStreamReply(Message):
    """Entries as [kind, step id, message], with consecutive offsets up to ``last``.

    has_gap: entries before these may have been lost. has_more: further entries can be read immediately.
    """

    TYPE = 0xBE
    rid: Rid
    last: Annotated[int, f.integer()]
    has_gap: Flag
    has_more: Flag
    entries: Annotated[list[list[Any]], f.array(_STREAM_ENTRY, limits.PUBSUB_REPLY_BYTES_MAX)]


@attrs.frozen
class ChangeNotes(Request):
    """A request to change the key-value store.

    items: [operation, key, body, ttl_ms] each. The operations are 0 set (the body is bytes), 1 delete, 2 renew the TTL
        and 3 count a member (the body is text).
    ranks: an optional rank per item. A set does not overwrite a value with a higher rank.
    """

    TYPE = 0x3A
    ACCESS = AccessRule(
        SUBMIT | WORK, "writing to the key-value store", lambda message: [key for _, key, *_ in message.items]
    )
    SERVED_BY = LEADER
    LATER = 1
    rid: Rid
    items: Annotated[list[list[Any]], f.array(_KEY_VALUE_CHANGE, limits.BATCH_TASKS_MAX)]
    ranks: Annotated[list[int | None] | None, f.nullable(f.array(f.nullable(f.integer()), limits.BATCH_TASKS_MAX))] = (
        None
    )


@attrs.frozen
class ChangeNotesReply(Message):
    """One result per item: 1 if the key existed, 0 if it did not, and 2 if a higher rank prevented the set.

    For a count, the result is the member's position, or 0 if the key no longer exists.
    """

    TYPE = 0xBA
    rid: Rid
    index: Index
    items: Annotated[list[int], f.array(f.integer(), limits.BATCH_TASKS_MAX)]


@attrs.frozen
class ReadNotes(Request):
    """A request to read keys. With ``after``, it waits up to ``wait_ms`` for one to be written after that index."""

    TYPE = 0x3B
    ACCESS = AccessRule(SUBMIT | READ | WORK, "reading from the key-value store", lambda message: message.keys)
    SERVED_BY = ANY_NODE
    rid: Rid
    keys: Annotated[list[str], f.array(f.text(limits.KEY_CHARS_MAX, 1), limits.BATCH_TASKS_MAX)]
    after: Index = 0
    wait_ms: DurationMs = 0
    min_index: Index = 0


@attrs.frozen
class ReadNotesReply(Message):
    """The value or None for as many leading keys as fit in the reply, and for at least one."""

    TYPE = 0xBB
    rid: Rid
    index: Index
    notes: Annotated[
        list[bytes | None], f.array(f.nullable(f.byte_string(limits.RESULT_BYTES_MAX)), limits.BATCH_TASKS_MAX)
    ]


# ---- abandoning requests ---------------------------------------------------------------------------


@attrs.frozen
class GiveUp(Request):
    """A notice that the client has abandoned ``request``, a ``rid`` on this connection. A parked request is answered
    now.

    claim: [session, seq] if the request was a claim. Its granted tasks are released without counting an attempt.
    """

    TYPE = 0x1D
    ACCESS = AccessRule(NONE, WORKER_ACTION)  # ``Authorizer.authorize`` requires WORK if it abandons a claim.
    SERVED_BY = ANY_NODE
    rid: Rid
    request: Rid
    claim: Annotated[list[Any] | None, f.nullable(f.row(f.id16, f.integer()))] = None

    @property
    def needs_leader(self) -> bool:
        return self.claim is not None


@attrs.frozen
class GiveUpReply(Message):
    TYPE = 0x9D
    rid: Rid


# ---- pushes and errors -----------------------------------------------------------------------------


@attrs.frozen
class GoAway(Message):
    """A notice that the broker is shutting down. It accepts no new requests but answers those in flight."""

    TYPE = 0x40
    reason: Text
    leader: Address = None


@attrs.frozen
class CancelRunning(Message):
    """A cancellation pushed to the connection that claimed the tasks. Each task is [id, fence, grace_ms]."""

    TYPE = 0x41
    session: Id
    tasks: Cancels


@attrs.frozen
class Event(Message):
    """A batch of events, each [index, ordinal, kind, id, time_ms, queue, type, fence, extra].

    ``last`` is True if the subscription has ended because the client was too slow.
    """

    TYPE = 0x42
    subscription: Rid
    events: Annotated[list[list[Any]], f.array(_EVENT, limits.EVENTS_REPLAY_MAX)]
    last: Flag = False


@attrs.frozen
class Nodes(Message):
    """The client addresses of all nodes, pushed after ``Hello`` and on every change to clients with this feature.

    ``several`` is True if the cluster has more than one voter, after which it always will.
    """

    TYPE = 0x43
    addresses: Annotated[list[str], f.array(f.text(256), 64)]
    several: Annotated[bool, f.flag] = False


@attrs.frozen
class Forwarded(Message):
    """A follower's notice that it forwards this connection's requests, pushed to clients with the feature ``moves``.

    The connection's subscriptions have received all events up to the log index ``events_index``.
    """

    TYPE = 0x44
    leader: Address
    events_index: Index


@attrs.frozen
class ErrorReply(Message):
    """An error in ``tq.errors.to_wire`` format.

    If ``rid`` is None, it concerns the connection, which is then closed.
    """

    TYPE = 0xFF
    rid: Annotated[int | None, f.nullable(f.rid)]
    error: Error
