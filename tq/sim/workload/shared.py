"""The state and constants that all actors share."""

from __future__ import annotations

from typing import Protocol

import attrs

from tq.auth.api_keys import ApiKey
from tq.model.enums import State
from tq.model.task_spec import Spec
from tq.sim.client import SimClient
from tq.sim.cluster import SimCluster
from tq.sim.random import SeededRandom
from tq.sim.workload.event_log import EventLog
from tq.sim.workload.recorder import Recorder

TYPES = ("work", "toil", "forge")
QUEUES = ("left", "right")
SCHEDULE_QUEUE = "clock"
"""The queue for periodic tasks and promises. It is never paused or limited."""
REPORTED = {0: "applied", 1: "already"}
WAIT_MS_MAX = 4_000  # The longest wait that a claim or wait request specifies
LIVE = frozenset(state.name.lower() for state in (State.WAITING, State.SCHEDULED, State.PENDING, State.RUNNING))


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
    ids: list[bytes] = attrs.field(factory=list)
    promises: list[Spec] = attrs.field(factory=list)
    keys: dict[str, ApiKey] = attrs.field(factory=dict)  # By actor name
    has_timeouts: bool = False  # Actors disconnect if a request times out.
    is_draining: bool = False
    has_dependencies: bool = False
    """Whether to use dependencies, inputs, groups, limits and schedules, which the first release does not support."""
    is_calm: bool = False  # Few tasks are submitted, so claims wait and are woken individually.

    @property
    def now_ms(self) -> int:
        return self.connector.now_ms

    def chance(self, percent: int) -> bool:
        return self.random.below(100) < percent
