"""The state and constants that all actors share."""

import json
from typing import Any, Protocol

import attrs

from tq.auth.api_keys import ApiKey
from tq.model.enums import State, SubmitOutcome
from tq.model.positions import SUBMIT_ITEM_OUTCOME
from tq.model.task_spec import Spec
from tq.protocol.messages import SubmitReply
from tq.sim.checkers.ledgers import AccountHistory
from tq.sim.checkers.values import ValueRead
from tq.sim.client import SimClient
from tq.sim.cluster import SimCluster
from tq.sim.random import SeededRandom
from tq.sim.workload.event_log import EventLog

TYPES = ("work", "toil", "forge")
QUEUES = ("left", "right")
SCHEDULE_QUEUE = "clock"
"""The queue for periodic tasks and promises. It is never paused or limited."""
ACCEPTED_ANSWERS = {0: "applied", 1: "already"}
"""The history's name for each code with which the broker accepts an outcome, checkpoint or step."""
WAIT_MS_MAX = 4_000  # The longest wait that a claim or wait request specifies
UNFINISHED_STATES = frozenset(
    state.name.lower() for state in (State.WAITING, State.SCHEDULED, State.PENDING, State.RUNNING)
)


class Recorder:
    """A history writer that produces the JSON lines described in ``tq.sim.checkers.history_records``."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._request_count = 0
        # A counter that orders the records. It measures no real time.
        self._logical_time = 0

    def call(self, by: str, operation: str, **fields: Any) -> tuple[str, int]:
        """Record a request, and return the key to pass to ``answered``."""
        self._request_count += 1
        self._write({"op": self._request_count, "by": by, "t": self._tick(), "call": operation, **fields})
        return by, self._request_count

    def answered(self, key: tuple[str, int], **fields: Any) -> None:
        """Record the response to a request."""
        by, request_number = key
        self._write({"op": request_number, "by": by, "t": self._tick(), **fields})

    def final(self, id: bytes, task: dict[str, Any]) -> None:
        """Record a task's state at the end of the run."""
        body = None if task["result"] is None else bytes(task["result"]).decode()
        # Keep only the rows that describe an attempt. A "stale" row records an outcome that was rejected.
        attempts = [row for row in task["history"] if row["fence"] and row["outcome"] != "stale"]
        fields = {name: task[name] for name in ("state", "fence", "attempt", "crashes", "reason")}
        fields["fences"] = [attempt["fence"] for attempt in attempts]
        fields["outcomes"] = [attempt["outcome"] for attempt in attempts]
        # The number of old attempts that the task's history no longer has.
        fields["dropped"] = task["history_dropped"]
        self._write({"final": id.hex(), "body": body, **fields})

    def _tick(self) -> int:
        """Return the next logical timestamp. It only orders the records and measures no real time."""
        self._logical_time += 1
        return self._logical_time

    def _write(self, record: dict[str, Any]) -> None:
        self.lines.append(json.dumps(record))


def submission_row(spec: Spec, content: str, *, is_order_exempt: bool, **details: Any) -> list[Any]:
    """Return the row that represents one submitted task in the recorded history.

    ``content`` is any string that is equal for equal tasks. ``is_order_exempt`` excludes the task from the check of the
    queue order. ``details`` are further fields of ``history_records.Submit``.
    """
    row = [spec.id.hex(), content, spec.type, spec.queue, spec.priority, is_order_exempt]
    return [*row, details] if details else row


def submission_answers(reply: SubmitReply) -> list[str]:
    """Return the outcome of each submitted task, such as "created" or "duplicate", for the recorded history.

    A reply item is either the bare code for "created", or a list that starts with the outcome's code.
    """
    codes = [item if item == SubmitOutcome.CREATED else item[SUBMIT_ITEM_OUTCOME] for item in reply.items]
    return [SubmitOutcome(code).name.lower() for code in codes]


class Connector(Protocol):
    """A source of broker connections and of the current time."""

    @property
    def now_ms(self) -> int: ...
    def open(self, random: SeededRandom) -> SimClient | None:
        """Return a new connection, or None if the chosen broker is unavailable."""
        ...


class AnyNode:
    """A connector that chooses a random node of a cluster."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    @property
    def now_ms(self) -> int:
        return self._cluster.now_ms

    def open(self, random: SeededRandom) -> SimClient | None:
        """Connect to a random node, or return None if that node does not accept client connections at the moment."""
        hosts = list(self._cluster.hosts.values())
        host = hosts[random.below(len(hosts))]
        return host.connect() if host.accepts else None


@attrs.define
class Workload:
    """The state that all actors in a run share."""

    connector: Connector
    random: SeededRandom
    recorder: Recorder = attrs.field(factory=Recorder)
    event_log: EventLog = attrs.field(factory=EventLog)
    accounts: AccountHistory = attrs.field(factory=AccountHistory)
    granted_steps: set[tuple[bytes, int, int]] = attrs.field(factory=set)  # (task, fence, request number)
    value_reads: list[ValueRead] = attrs.field(factory=list)
    ids: list[bytes] = attrs.field(factory=list)
    promises: list[Spec] = attrs.field(factory=list)
    keys: dict[str, ApiKey] = attrs.field(factory=dict)  # By actor name
    has_timeouts: bool = False  # Actors disconnect if a request times out.
    is_draining: bool = False
    uses_advanced_features: bool = False
    """Whether to use dependencies, inputs, groups, limits and schedules, which the first release does not support."""
    is_calm: bool = False  # Few tasks are submitted, so claims wait and are woken individually.

    @property
    def now_ms(self) -> int:
        return self.connector.now_ms

    def chance(self, percent: int) -> bool:
        return self.random.below(100) < percent
