"""The work of one log entry: where it stands, what it may hand on, and the counters it has touched."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tq import limits
from tq.model.task_spec import Spec, parse
from tq.statemachine.attempts.ready_index import Ready
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.event_batch import EventRuns
from tq.statemachine.queues.counts import Counts
from tq.statemachine.queues.interning import Names
from tq.statemachine.queues.queue_settings import QueueRules
from tq.statemachine.settings import Settings
from tq.store.tables import Table
from tq.store.txn import Txn

if TYPE_CHECKING:
    from tq.statemachine.access.keyring import Keyring
    from tq.statemachine.limits.key_limits import KeyLimit
    from tq.statemachine.limits.queue_limits import QueueLimits
    from tq.statemachine.workflows.group import Group


class Entry:
    """Made by ``Machine.apply``; everything that applies a command gets it."""

    __slots__ = (
        "askers", "cancels", "counts", "crons_changed", "entered", "events", "format", "granted_runs", "grants", "groups", "has_news", "index",
        "key_limits", "keyring", "keys_changed", "limits_set", "notes_changed", "ordinal", "queue_limits", "queues", "read_bytes", "ready",
        "ready_changed", "released", "rules", "sessions", "sessions_ended", "sessions_opened", "settings", "state_format", "submitted", "time_ms",
        "txn", "types", "unsettled",
    )  # fmt: skip

    def __init__(
        self,
        txn: Txn,
        format_: int,
        state_format: int,
        settings: Settings,
        index: int,
        time_ms: int,
        queues: Names,
        types: Names,
        rules: QueueRules,
        counts: Counts,
        ready: Ready,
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
        self.rules = rules
        self.counts = counts
        self.ready = ready
        self.sessions = sessions
        self.keyring = keyring
        self.queue_limits = queue_limits
        self.ordinal = 0  # of the next task that enters pending in this entry, or of what is put in another line
        self.limits_set: set[int] = (
            set()
        )  # queues whose limits were set, or open by time (``statemachine/limits/queue_limits.py``)
        self.grants = 0  # leases begun in it
        self.has_news = False  # for tasks that depend on others, or for groups
        self.groups: dict[bytes, Group] = {}  # that were read or made
        self.unsettled: list[
            bytes
        ] = []  # a heap of groups that may have to end (``statemachine/workflows/group_transitions.py``)
        self.key_limits: dict[bytes, KeyLimit] = {}  # that were read or made (``statemachine/limits/key_limits.py``)
        self.submitted: Spec | None = None  # the task that is being submitted
        self.ready_changed = b""  # where the first one came into READY since a claim has set it; empty: one left
        self.read_bytes = 0  # of stored tasks that were read again
        self.askers: dict[
            bytes, bytes | None
        ] = {}  # who may ask for whom, as far as a command knows (``statemachine/workflows/retention_refs.py``)
        self.crons_changed = False  # a schedule came or went
        self.events = EventRuns()
        # the rest is handed on: see ``Applied``
        self.entered: dict[tuple[int, int], int] = {}
        self.granted_runs: list[tuple[bytes, int, Sequence[bytes]]] = []
        self.released: list[tuple[bytes, int]] = []
        self.cancels: list[tuple[bytes, int, bytes, int]] = []
        self.sessions_opened: list[bytes] = []
        self.sessions_ended: list[bytes] = []
        self.keys_changed: list[str] = []
        self.notes_changed: list[str] = []

    def next_place(self) -> tuple[int, int]:
        """Above all that were given before."""
        ordinal = self.ordinal
        self.ordinal = ordinal + 1
        return self.index, ordinal

    def spec(self, id: bytes) -> Spec:
        """What a task was submitted with."""
        if self.submitted is None or self.submitted.id != id:
            raw = self.txn.get(Table.SPECS, id)
            assert raw is not None, f"task {id.hex()} has no spec"
            return parse(raw)
        return self.submitted

    @property
    def has_read_enough(self) -> bool:
        """What touches many tasks stops then."""
        return self.read_bytes >= limits.ENTRY_READ_BYTES_MAX
