"""The responses to log commands, and the effects that an entry has outside the store.

A batch can hold a thousand items, so these are plain lists of CBOR types that the broker can put into a reply
unchanged.

SubmitItem
    ``0`` if the task was created and is pending, which is the common case. Otherwise ``[SubmitOutcome, state, id,
    error]``, where the last three can be None. For a duplicate, the ID and state are those of the existing task. The
    error is in ``tq.errors.to_wire`` form.
ReportStatus
    See ``tq.model.reports``. A completion that beats a cancellation is applied normally.
Grant
    The fields of a ``ClaimedTask``, up to the last one that the task needs.
CancelItem, RetryItem, PurgeItem
    ``[state | None, error | None]``, with the state after the command. For a purged task, this is its final state.
JobStatus
    The map that ``BulkJob.status`` returns, or ``[operation, verb, done, matched, finished]`` for a job that JOB_START
    started.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import attrs

from tq.model.enums import EventKind
from tq.model.task_spec import Inputs
from tq.statemachine.event_batch import EventBatch

QUEUE_EVENTS: Final = frozenset({EventKind.QUEUE_PAUSED, EventKind.QUEUE_RESUMED, EventKind.QUEUE_SET})
GROUP_EVENTS: Final = frozenset(
    {EventKind.GROUP_CREATED, EventKind.GROUP_ENDED, EventKind.GROUP_RESUMED, EventKind.GROUP_PURGED}
)
NO_TASK: Final = bytes(16)
NO_TYPE: Final = -1
NO_QUEUE: Final = -1


class ClaimedTask(NamedTuple):
    """A grant as the state machine returns it.

    Before the leader sends it as a ``protocol.grants.GrantRow``, ``attach_inputs`` replaces ``parents`` with their
    results and ``log_ms`` with the step history. Those reads are not part of applying the entry on every node.
    """

    spec: bytes
    attempt: int
    crashes: int
    fence: int
    lease_ms: int
    timeout_ms: int | None
    deadline_ms: int | None  # In log time.
    checkpoint: bytes | None = None
    parents: Inputs | None = None  # The tasks whose results this task takes.
    log_ms: int | None = None  # The time of the claim, if the task has a step history.

    @classmethod
    def decode(cls, row: Sequence[Any]) -> ClaimedTask:
        """Decode a grant, ignoring any later fields, which go to the worker unchanged."""
        return cls(*row[: len(cls._fields)])


@attrs.define(init=False)  # The generated method would call a factory for each field.
class ApplyResult:
    """The responses and effects of one log entry, to which its commands add.

    Attributes:
        responses: One per command. A command that is rejected as a whole has a ``TqError``.
        events: The events in order, so the n-th has the ID ``(index, n)``. An event's ``extra`` depends on its kind,
            and can be a reason, a time, an error or None. Queue events have NO_TASK and NO_TYPE. Group events have the
            group's ID, NO_QUEUE and NO_TYPE. Both have fence 0.
        ready: How many tasks became claimable, by ``(queue number, lane)``. The leader wakes that many waiting claims.
        grant_runs: The new leases as ``(session, first fence, task IDs)``. The tasks have consecutive fences.
        released: ``(id, fence)`` of each lease that ended, for any reason.
        cancels: ``(id, fence, session, grace_ms)`` of each running task whose worker must be asked to stop it.
        api_keys_changed: The IDs of API keys that became inactive, or whose secrets changed.
        values_changed: The keys of the key-value entries that were written.
        changed_limits: The IDs of the named limits that have open requests and may have opened.
        tasks_with_new_values: The IDs of the tasks whose stored values were written.
        prefetched_limits: For each session, the IDs of the named limits and keys of the tasks that it has prefetched.
        recalled_limits: The IDs of the named limits and keys whose prefetched tasks must no longer start.
        key_value_byte_ms: The change in the sum of each key-value entry's size multiplied by its lifetime.
    """

    index: int
    time_ms: int
    responses: list[object]
    events: EventBatch
    ready: dict[tuple[int, int], int]
    grant_runs: list[tuple[bytes, int, Sequence[bytes]]]
    released: list[tuple[bytes, int]]
    cancels: list[tuple[bytes, int, bytes, int]]
    sessions_opened: list[bytes]
    sessions_ended: list[bytes]
    api_keys_changed: list[str]
    values_changed: list[str]
    changed_limits: list[bytes]
    tasks_with_new_values: list[bytes]
    prefetched_limits: dict[bytes, set[bytes]]
    recalled_limits: list[bytes]
    key_value_byte_ms: int

    def __init__(self, index: int, time_ms: int, events: EventBatch) -> None:
        self.index = index
        self.time_ms = time_ms
        self.responses = []
        self.events = events
        self.ready = {}
        self.grant_runs = []
        self.released = []
        self.cancels = []
        self.sessions_opened = []
        self.sessions_ended = []
        self.api_keys_changed = []
        self.values_changed = []
        self.changed_limits = []
        self.tasks_with_new_values = []
        self.prefetched_limits = {}
        self.recalled_limits = []
        self.key_value_byte_ms = 0

    @property
    def granted(self) -> list[tuple[bytes, int, bytes]]:
        """The leases that this entry has granted, each as ``(task ID, fencing token, worker session)``."""
        return [
            (id, fence, session)
            for session, first_fence, ids in self.grant_runs
            for fence, id in enumerate(ids, first_fence)
        ]
