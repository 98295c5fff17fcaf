"""Nodes, clients, workers and handlers in one process, under one virtual clock; one thread at
a time. The same seed gives the same run.

Theory. The nodes are the simulator's (``tq/sim/cluster.py``): the real broker, log, guard and machine, on disks in
memory. To them come *actors*: the shells under the test's clients and the workers. Time stands while anybody has
something to do, and jumps to what is due next when nobody has.

- Whoever calls into this (a verb of a client, ``advance``) *drives*: turns until
  its condition holds, or its time is over.
- A plain handler runs where the world is driven, in the driver's thread, between two turns. It takes no time. If it
  calls a client, it drives in turn: other tasks run on top of it, until it is answered. So handlers may submit and
  wait, and no thread is needed to make them wait; but one that waits for a task below it on the stack waits in vain.
- Coroutines run on loops of their own, in threads that run only while the world stands (``loop_handoff.py``): always
  one thread runs, and which one is no matter of luck.
- Other threads, of a test or a handler, take turns (``thread_scheduler.py``).
- A node alone has nothing to do by time but what the log and its leases ask for, so its clock jumps over what is idle.
  Where there are others, every heartbeat between nodes is played.

Rejected: a thread for each plain handler (a debugger, a fixture or a database connection of the test would be in
another one, for no gain); greenlets (a dependency that sees into every frame); waiting in real time.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

import attrs

from tq import config, limits
from tq.broker.broker import Broker
from tq.broker.core import periodic
from tq.broker.leader.leases import LeaseTable
from tq.model.enums import FINAL_STATES, State
from tq.protocol.addresses import Address, format_address, parse_one
from tq.sim.checkers.violation import Breach
from tq.sim.cluster import SimCluster
from tq.sim.host import Host
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.testing.connection import ConnectFailed, SimulatedConnection
from tq.testing.sync_handlers import EndlessHandler, SyncHandlers
from tq.testing.thread_scheduler import ThreadScheduler
from tq.worker.context import CURRENT, Context

MONOTONIC_START_MS: Final = 1_000  # as each node's clock
ELECTION_MS: Final = limits.RAFT_ELECTION_MS_DEFAULT
LEASE_TICK_MS: Final = 500  # below the gap from which on time of leases stands still
IDLE_TICK_MS: Final = 3_600_000
KEEP_ALIVE_MS: Final = 1_000  # what an idle client or worker wants to do later than that is a sign of life
ERRORS_MAX: Final = 1_000
TURNS_AFTER_WAIT_CHANGE: Final = 20
OVERRUN_SLEEPS_MAX: Final = 1_000


class Actor(Protocol):
    """A client or a worker."""

    def pump(self) -> bool:
        """Move what there is to move now. Whether anything was."""
        ...

    def due_ms(self) -> int | None:
        """When it has something to do by time."""
        ...

    @property
    def sleeping(self) -> int:
        """Coroutines that wait for it."""
        ...

    @property
    def sessions(self) -> dict[bytes, int]:
        """Its sessions that it keeps alive by itself, and how many leases each holds."""
        ...


class Loop(Protocol):
    """Runs coroutines, see ``loop_handoff.py``."""

    def pump(self) -> bool: ...
    def due_ms(self) -> int | None: ...
    def poll_external(self) -> bool: ...
    @property
    def attempt_count(self) -> int:
        """Jobs that it has not ended."""
        ...

    @property
    def is_stuck(self) -> bool:
        """Nothing goes on in it by itself."""
        ...

    @property
    def thread_id(self) -> int | None: ...


class RuntimeClock:
    """The time of clients and workers."""

    def __init__(self, world: SimRuntime) -> None:
        self._runtime = world

    def monotonic_ms(self) -> int:
        return MONOTONIC_START_MS + self._runtime.now_ms

    def monotonic_s(self) -> float:
        return self.monotonic_ms() / 1000

    def wall_ms(self) -> int:
        return self._runtime.start_wall_ms + self._runtime.now_ms


@attrs.frozen(eq=False)
class WaitDeadline:
    """Of a wait: when it is over, whatever happened; None: never."""

    at_ms: int | None


class SimRuntime(SimCluster):
    """
    Attributes:
        plain: handlers that are no coroutines.
        errors: what handlers raised, the newest last, with the ids of their tasks.
        loops: of coroutines, by name; each is made when it is first needed.
        contexts: of all handlers that have run.
        parts: what tasks have handed out, by their ids.
    """

    def __init__(self, seed: int, size: int, leases: config.LeasesSection, start_wall_ms: int) -> None:
        super().__init__(seed, size, leases=leases)
        self.start_wall_ms = start_wall_ms
        self.clock = RuntimeClock(self)
        self.actors: list[Actor] = []
        self.loops: dict[str, Loop] = {}
        self.contexts: set[Context | None] = set()
        self.streamed_parts: defaultdict[bytes, list[bytes]] = defaultdict(list)
        self.errors: deque[tuple[str, BaseException]] = deque(maxlen=ERRORS_MAX)
        self.partitions: list[set[str]] = []  # who reaches whom; empty: everybody everybody
        self.sync_handlers = SyncHandlers(
            lambda timeout, is_set: self.drive(is_set, timeout), self._sleep_in_handler, self.errors, self._release_turn
        )
        self._deadlines_ms: dict[int, int] = {}  # by thread: up to when its test lets time pass
        self._sleeping_depths: dict[int, int] = {}  # by thread: how many plain handlers ran when one let time pass
        self._overrun_sleeps = 0
        self.scheduler = ThreadScheduler(lambda: len(self.sync_handlers.stack))
        self._timers_checked_at: tuple[Broker | None, int] = (None, 0)  # of the next one
        self._timer_ms: int | None = None
        self._has_incremental_work = False
        self.async_deadlines: list[WaitDeadline] = []  # of the coroutines that drive
        self.untimed_waits = 0  # waits without a time-out
        self._wait_changes = 0  # times that one began or ended
        self._hosts_by_address = {parse_one(host.config.client_address): host for host in self.hosts.values()}
        for host in self.hosts.values():
            host.clock.set_wall_ms(start_wall_ms)
            host.election_ms = ELECTION_MS
            host.heartbeat_ms = limits.RAFT_HEARTBEAT_MS_DEFAULT
            host.part_bytes = limits.SNAPSHOT_PART_BYTES

    @property
    def addresses(self) -> list[str]:
        return [format_address(address) for address in self._hosts_by_address]

    @property
    def true_wall_ms(self) -> int:
        return self.start_wall_ms + self.now_ms

    @property
    def is_single_node(self) -> bool:
        """There is one node."""
        return len(self.hosts) == 1

    # ---- the network ------------------------------------------------------------------------------------

    def connect(self, endpoint: str, address: Address) -> SimulatedConnection:
        """Raises Refused."""
        host = self._hosts_by_address.get(address)
        if host is None or not host.accepts or host.broker is None:
            raise ConnectFailed("connection refused")
        if self.is_partitioned(endpoint, host.name):
            raise ConnectFailed("unreachable because of a network partition")
        return SimulatedConnection(host, host.broker, lambda: self.is_partitioned(endpoint, host.name))

    def is_partitioned(self, one: str, other: str) -> bool:
        """Whether a partition is between them. Who stands in no group reaches all."""
        if not self.partitions:
            return False
        homes = [next((at for at, group in enumerate(self.partitions) if name in group), None) for name in (one, other)]
        return None not in homes and homes[0] != homes[1]

    def _watch_broker(self, host: Host, broker: Broker) -> None:
        if not self.is_single_node:  # else there is nobody to differ from
            super()._watch_broker(host, broker)

    def _serve(self, host: Host) -> None:
        if self.is_single_node:
            host.serve()  # its log is compared with no other
        else:
            super()._serve(host)

    # ---- driving ------------------------------------------------------------------------------------------

    def drive(self, is_done: Callable[[], bool], seconds: float | None) -> bool:
        """Let things happen until ``is_done``, or for so much virtual time. Whether it is done."""
        return self.drive_until(is_done, None if seconds is None else self.now_ms + max(0, round(seconds * 1000)))

    def drive_until(self, is_done: Callable[[], bool], end_ms: int | None) -> bool:
        here = threading.get_ident()
        is_outermost = (
            end_ms is not None and here not in self._deadlines_ms and not self.sync_handlers.is_running_in(here)
        )
        if is_outermost:
            assert end_ms is not None
            self._deadlines_ms[here] = end_ms
        try:
            with self._driving_with_seed_note():
                return self._drive(is_done, end_ms)
        finally:
            if is_outermost:
                del self._deadlines_ms[here]

    def _sleep_in_handler(self, seconds: float | None, is_set: Callable[[], bool]) -> bool:
        """A plain handler plays that it takes so long. Raises Endless."""
        self._overrun_sleeps = self._overrun_sleeps + 1 if self.is_overrun() else 0
        if self._overrun_sleeps > OVERRUN_SLEEPS_MAX:
            raise EndlessHandler(
                "a `def` handler keeps waiting and never returns. It runs in the test's thread, so the test cannot "
                "continue. Write the handler as `async def`, or cancel its task first."
            )
        here = threading.get_ident()
        before = self._sleeping_depths.get(here, 0)
        self._sleeping_depths[here] = len(self.sync_handlers.stack)
        try:
            return self.drive(is_set, seconds)
        finally:
            self._sleeping_depths[here] = before

    def is_overrun(self) -> bool:
        """A handler that has begun has let more time pass than the test asked for."""
        end_ms = self._deadlines_ms.get(threading.get_ident())
        return end_ms is not None and self.now_ms > end_ms

    @contextmanager
    def _driving_with_seed_note(self) -> Iterator[None]:
        """``driving``; a breach says when it was."""
        try:
            with self.driving():
                yield
        except Breach as breach:
            breach.add_note(f"seed {self.seed}, {self.now_ms} ms after the start")
            raise

    def _drive(self, is_done: Callable[[], bool], end_ms: int | None) -> bool:
        def is_over() -> bool:
            return end_ms is not None and self.now_ms >= end_ms

        while True:
            self.scheduler.yield_turn(lambda: is_done() or is_over(), end_ms)
            if self._run_without_time(is_done):
                return True
            if is_over():
                return False
            if not (self.scheduler.has_ready_waiter or self._poll_external()):
                self._advance(self.scheduler.earliest_deadline(end_ms))

    def _poll_external(self) -> bool:
        """Something from outside has come to a loop."""
        return any(loop.poll_external() for loop in list(self.loops.values()))

    def _run_without_time(self, is_done: Callable[[], bool]) -> bool:
        """All that happens without time passing, until ``is_done``."""
        while True:
            self._settle()
            self.sync_handlers.raise_stopped(threading.get_ident())
            if is_done():
                return True
            # Only what is waited for lets others run on top: a chain of tasks must not become a tower of calls.
            if not self._run_handler():
                return False

    async def drive_async(
        self, is_done: Callable[[], bool], end_ms: int | None, others: Callable[[int], Awaitable[object]]
    ) -> bool:
        """``drive_until`` for a coroutine of the test, among others: ``others`` lets those run, for so many turns of
        their loop, before time passes. After a wait has begun or ended they get many, for what they do behind it.

        Any number may drive at once; time does not pass the first of their ends."""
        end = WaitDeadline(end_ms)
        self.async_deadlines.append(end)
        self._wait_changes += 1
        seen = 0
        try:
            while True:
                with self._driving_with_seed_note():
                    if self._run_without_time(is_done):
                        return True
                await others(1)
                while seen != self._wait_changes:
                    seen = self._wait_changes
                    await others(TURNS_AFTER_WAIT_CHANGE)
                with self._driving_with_seed_note():
                    if self._run_without_time(is_done):
                        return True
                    if end_ms is not None and self.now_ms >= end_ms:
                        return False
                    ends = [other.at_ms for other in self.async_deadlines if other.at_ms is not None]
                    first_ms = min(ends, default=None)
                    if first_ms is None or first_ms > self.now_ms:  # else that one is about to see it
                        self._advance(first_ms)
        finally:
            self.async_deadlines.remove(end)
            self._wait_changes += 1

    def run(self, for_ms: int) -> None:
        with self.driving():
            super().run(for_ms)

    def run_until(self, condition: Callable[[], bool], within_ms: int, what: str) -> int:
        with self.driving():
            return super().run_until(condition, within_ms, what)

    def step(self) -> None:
        """All that happens without time passing, handlers too."""
        self._settle()
        while self._run_handler():
            self._settle()

    def _settle(self) -> None:
        """All that happens without time passing between nodes, clients and workers."""
        while True:
            super().step()
            if not sum([actor.pump() for actor in list(self.actors)]):
                break
        if self.is_single_node:
            self._schedule_next_tick()

    def _run_handler(self) -> bool:
        """Run one, or the coroutines for a while. False: there is nothing to run now.

        Beyond the time that the test asked for no plain one begins, unless a handler waits for it."""
        here = threading.get_ident()
        is_over = self.is_overrun() and self._sleeping_depths.get(here, 0) == len(self.sync_handlers.stack)
        return (not is_over and self.sync_handlers.run_one(here)) or any(
            loop.pump() for loop in list(self.loops.values())
        )

    def _due_ms(self) -> int | None:
        due = [self._node_due_ms(), *[actor.due_ms() for actor in self.actors]]
        due += [loop.due_ms() for loop in self.loops.values()]
        return min((at_ms for at_ms in due if at_ms is not None), default=None)

    def _node_due_ms(self) -> int | None:
        due_ms = super()._due_ms()
        if self.is_single_node and due_ms is not None and due_ms > self.now_ms:
            for host in self.hosts.values():
                if host.broker is not None and host.broker.is_serving:
                    return min(host.look_ms, host.wake_ms)  # it has no peers to look after
        return due_ms

    def _schedule_next_tick(self) -> None:
        """A node alone: let it look again when there is something to see, and not sooner."""
        for host in self.hosts.values():
            broker = host.broker
            if broker is None or not broker.is_serving or host.is_paused:
                continue
            if self._timers_checked_at != (broker, broker.applied_index):
                self._timers_checked_at = (broker, broker.applied_index)
                self._timer_ms = self._next_timer_ms(broker)
                self._has_incremental_work = bool(
                    queries.list_unfinished_jobs(broker.txn)
                ) or queries.has_workflow_work(broker.txn)
            if self._has_incremental_work:  # each look does a slice of it
                host.look_ms = min(host.look_ms, self.now_ms + periodic.TICK_MS)
                continue
            # Leases age only while the node looks; those of workers that are alive here need not. Their claims are
            # parked, and may be so for longer than they asked.
            is_foreign = self._has_unattended_leases(broker.leadership.leases)
            wait_ms = LEASE_TICK_MS if is_foreign else IDLE_TICK_MS
            if self._timer_ms is not None:
                wait_ms = min(wait_ms, self._timer_ms - broker.replica.log_time.now_ms())
            deadline_ms = broker.deadlines.wait_ms()
            if deadline_ms is not None and (is_foreign or len(broker.replica.waits)):
                wait_ms = min(wait_ms, deadline_ms)
            host.look_ms = host.wake_ms = self.now_ms + max(1, wait_ms)

    def _next_timer_ms(self, broker: Broker) -> int | None:
        """In log time."""
        settings = broker.replica.applier.machine.settings
        due = [queries.next_due_ms(broker.txn, kind, settings) for kind in Timer]
        return min((at_ms for at_ms in due if at_ms is not None), default=None)

    def _has_unattended_leases(self, leases: LeaseTable) -> bool:
        """There are leases or sessions that no worker here keeps alive."""
        alive: dict[bytes, int] = {}
        for actor in self.actors:
            alive |= actor.sessions
        return len(leases) != sum(alive.values()) or any(session not in alive for session in leases.sessions)

    # ---- whose turn it is -----------------------------------------------------------------------------------

    @contextmanager
    def driving(self) -> Iterator[None]:
        """Let nobody else touch the world, but while this thread waits. Raises InvalidState."""
        is_sent = self.is_in_handler and not self._is_handler_thread
        with self.scheduler.call(is_sent):
            yield

    @contextmanager
    def _release_turn(self) -> Iterator[None]:
        self.scheduler.release()
        try:
            yield
        finally:
            self.scheduler.acquire()

    def current_loop(self) -> Loop | None:
        """The loop of coroutines that runs in this thread."""
        here = threading.get_ident()
        return next((loop for loop in self.loops.values() if loop.thread_id == here), None)

    # ---- what there is to do ----------------------------------------------------------------------------------

    def count_tasks(self, *states: State) -> int:
        """Tasks in these states, as the leader has them; 0 while nobody leads."""
        leader = self.leader()
        if leader is None:
            return 0
        counts = queries.count_tasks(self.broker(leader).txn)
        return sum(counts[state.name.lower()] for state in states)

    def count_unfinished(self) -> int:
        return self.count_tasks(*(state for state in State if state not in FINAL_STATES))

    @property
    def is_in_handler(self) -> bool:
        """The one who asks is a handler of this world, or a thread that has its context. Handlers of another world are
        none: a test may play several brokers."""
        return CURRENT.get(None) in self.contexts or self._is_handler_thread

    @property
    def _is_handler_thread(self) -> bool:
        """A handler runs in this very thread."""
        return self.sync_handlers.is_running_in(threading.get_ident()) or self.current_loop() is not None

    @property
    def has_attempts(self) -> bool:
        """A handler runs, or is to."""
        return bool(
            self.sync_handlers.queued
            or self.sync_handlers.stack
            or any(loop.attempt_count for loop in self.loops.values())
        )
