"""What all actors share: where the brokers are, the history, and what is true."""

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
"""Queue of the tasks of schedules. Nobody pauses or bounds it."""
REPORTED = {0: "applied", 1: "already"}
WAIT_MS_MAX = 4_000  # of claims and waits
LIVE = frozenset(state.name.lower() for state in (State.WAITING, State.SCHEDULED, State.PENDING, State.RUNNING))


class Connector(Protocol):
    """Where the brokers are."""

    @property
    def now_ms(self) -> int: ...
    def open(self, random: SeededRandom) -> SimClient | None:
        """A connection, or None: nobody is there."""
        ...


class AnyNode:
    """A client has a list of addresses, and takes any."""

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
    """What all actors share."""

    connector: Connector
    random: SeededRandom
    recorder: Recorder = attrs.field(factory=Recorder)
    event_log: EventLog = attrs.field(factory=EventLog)
    ids: list[bytes] = attrs.field(factory=list)
    promises: list[Spec] = attrs.field(factory=list)
    keys: dict[str, ApiKey] = attrs.field(factory=dict)  # of those who have one, by name
    has_timeouts: bool = False  # calls that are not answered in time are given up, with their connection
    is_draining: bool = False
    has_dependencies: bool = False
    """And results of others, groups, limits and schedules: the first release does not know them."""
    is_calm: bool = False  # little is submitted: claims sleep, and are woken one by one

    @property
    def now_ms(self) -> int:
        return self.connector.now_ms

    def chance(self, percent: int) -> bool:
        return self.random.below(100) < percent
