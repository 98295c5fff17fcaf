"""The work of one log entry: where it stands, what it may hand on, and the counters it has touched."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tq import limits
from tq.model.task_spec import Spec, parse
from tq.statemachine.attempts.ready_index import ReadyIndex
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.event_batch import EventBatch
from tq.statemachine.queues.counts import TaskCounts
from tq.statemachine.queues.interning import NameTable
from tq.statemachine.queues.queue_settings import QueueSettingsIndex
from tq.statemachine.settings import Settings
from tq.store.tables import Table
from tq.store.txn import Txn

if TYPE_CHECKING:
    from tq.statemachine.access.keyring import Keyring
    from tq.statemachine.limits.key_limits import KeyLimit
    from tq.statemachine.limits.queue_limits import QueueLimits
    from tq.statemachine.workflows.group import Group


class ApplyContext:
    """Made by ``Machine.apply``; everything that applies a command gets it."""

    __slots__ = (
        "api_keys_changed",
        "cancels",
        "changed_limit_queues",
        "counts",
        "crons_changed",
        "dirty_groups",
        "events",
        "first_ready_change",
        "format",
        "grant_count",
        "grant_runs",
        "groups",
        "has_workflow_work",
        "index",
        "key_limits",
        "keyring",
        "newly_ready",
        "ordinal",
        "queue_limits",
        "queue_settings",
        "queues",
        "read_bytes",
        "ready_index",
        "referrer_cache",
        "released",
        "sessions",
        "sessions_ended",
        "sessions_opened",
        "settings",
        "state_format",
        "submitted_spec",
        "time_ms",
        "txn",
        "types",
        "values_changed",
    )  # fmt: skip

    def __init__(
        self,
        txn: Txn,
        format_: int,
        state_format: int,
        settings: Settings,
        index: int,
        time_ms: int,
        queues: NameTable,
        types: NameTable,
        rules: QueueSettingsIndex,
        counts: TaskCounts,
        ready: ReadyIndex,
        sessions: dict[bytes, Session],
        keyring: Keyring,
        queue_limits: QueueLimits,
    ) -> None:
        self.txn = txn
        self.format = format_
        self.state_format = state_format  # the highest that was applied, this one included (``format_version.py``)
        self.settings = settings
        self.index = index
        self.time_ms = time_ms
        self.queues = queues
        self.types = types
        self.queue_settings = rules
        self.counts = counts
        self.ready_index = ready
        self.sessions = sessions
        self.keyring = keyring
        self.queue_limits = queue_limits
        self.ordinal = 0  # of the next task that enters pending in this entry, or of what is put in another line
        self.changed_limit_queues: set[int] = (
            set()
        )  # queues whose limits were set, or open by time (``statemachine/limits/queue_limits.py``)
        self.grant_count = 0  # leases begun in it
        self.has_workflow_work = False  # for tasks that depend on others, or for groups
        self.groups: dict[bytes, Group] = {}  # that were read or made
        self.dirty_groups: list[
            bytes
        ] = []  # a heap of groups that may have to end (``statemachine/workflows/group_transitions.py``)
        self.key_limits: dict[bytes, KeyLimit] = {}  # that were read or made (``statemachine/limits/key_limits.py``)
        self.submitted_spec: Spec | None = None  # the task that is being submitted
        self.first_ready_change = b""  # where the first one came into READY since a claim has set it; empty: one left
        self.read_bytes = 0  # of stored tasks that were read again
        self.referrer_cache: dict[
            bytes, bytes | None
        ] = {}  # who may ask for whom, as far as a command knows (``statemachine/workflows/retention_refs.py``)
        self.crons_changed = False  # a schedule came or went
        self.events = EventBatch()
        # the rest is handed on: see ``Applied``
        self.newly_ready: dict[tuple[int, int], int] = {}
        self.grant_runs: list[tuple[bytes, int, Sequence[bytes]]] = []
        self.released: list[tuple[bytes, int]] = []
        self.cancels: list[tuple[bytes, int, bytes, int]] = []
        self.sessions_opened: list[bytes] = []
        self.sessions_ended: list[bytes] = []
        self.api_keys_changed: list[str] = []
        self.values_changed: list[str] = []

    def next_position(self) -> tuple[int, int]:
        """Above all that were given before."""
        ordinal = self.ordinal
        self.ordinal = ordinal + 1
        return self.index, ordinal

    def load_spec(self, id: bytes) -> Spec:
        """What a task was submitted with."""
        if self.submitted_spec is None or self.submitted_spec.id != id:
            raw = self.txn.get(Table.SPECS, id)
            assert raw is not None, f"task {id.hex()} has no spec"
            return parse(raw)
        return self.submitted_spec

    @property
    def is_read_budget_spent(self) -> bool:
        """What touches many tasks stops then."""
        return self.read_bytes >= limits.ENTRY_READ_BYTES_MAX
