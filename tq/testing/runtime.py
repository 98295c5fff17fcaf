"""The engine of ``tq.testing``, which runs nodes, clients, workers and handlers in one process with one virtual clock.

The nodes are those of the simulator (``tq/sim/cluster.py``): the real broker, Raft log and state machine, on in-memory
disks. The runtime adds *actors*, which are the test's clients and workers. Time stands still while anything has work to
do, and then jumps to the next due time. One thread runs at a time, and the same seed gives the same run.

- A caller, such as a client method or ``advance``, *drives* the simulation until its condition holds or its time is up.
- A ``def`` handler runs in the driving thread, between two steps, and takes no virtual time. If it calls a client, it
  drives in turn, and other tasks run on top of it on the stack until its call returns. Handlers can therefore submit
  and wait without extra threads, but one that waits for a task below it on the stack never finishes.
- Coroutines run on their own loops, in threads that run only while the simulation is paused (``loop_handoff.py``).
- Other threads of a test or a handler get exclusive access one at a time (``thread_scheduler.py``).
- A single node has no timed work except the log's timers and leases, so its clock skips idle periods. In a cluster,
  every heartbeat between nodes is simulated.

A thread for each ``def`` handler was rejected, because the test's debugger, fixtures and database connections would be
in another thread, for no gain. Greenlets were rejected as an invasive dependency, and waiting in real time as too slow.
"""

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
from tq.model.streams import StreamBuffer
from tq.protocol.addresses import Address, format_address, parse_one
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.cluster import SimCluster
from tq.sim.host import Host
from tq.statemachine.commands import Timer
from tq.statemachine.views import queries
from tq.testing.connection import ConnectFailed, SimulatedConnection
from tq.testing.sync_handlers import EndlessHandler, SyncHandlers
from tq.testing.thread_scheduler import ThreadScheduler
from tq.worker.context import CURRENT, AttemptContext

MONOTONIC_START_MS: Final = 1_000  # The same as each node's clock.
ELECTION_MS: Final = limits.RAFT_ELECTION_MS_DEFAULT
LEASE_TICK_MS: Final = 500  # Shorter than the gap that a leader treats as a pause, which stops leases from aging.
IDLE_TICK_MS: Final = 30 * 86_400_000  # Timers get their own ticks, and each idle tick costs about 2 ms.
KEEP_ALIVE_MS: Final = 1_000  # An idle actor's wakeups beyond this are only keepalives.
ERRORS_MAX: Final = 1_000
ITERATIONS_AFTER_WAIT_CHANGE: Final = 20
OVERRUN_SLEEPS_MAX: Final = 1_000


class Actor(Protocol):
    """A client or a worker in the simulation."""

    def pump(self) -> bool:
        """Do the work that is possible now, and return whether there was any."""
        ...

    def due_ms(self) -> int | None:
        """Return the virtual time of its next timer, or None."""
        ...

    @property
    def sleeping(self) -> int:
        """The number of handlers' coroutines that are waiting for this actor."""
        ...

    @property
    def sessions(self) -> dict[bytes, int]:
        """The sessions that it keeps alive automatically, with the number of leases that each holds."""
        ...


class Loop(Protocol):
    """An event loop that runs handlers. See ``loop_handoff.py``."""

    def pump(self) -> bool:
        """Run the loop until it is idle. Return False if it was already running or had nothing to do."""

    def due_ms(self) -> int | None:
        """Return the virtual time of the loop's next timer, or None if it has none or is running now."""

    def poll_external(self) -> bool:
        """Run the loop once to receive events from real threads or sockets, and return whether a coroutine ran."""

    @property
    def attempt_count(self) -> int:
        """The number of unfinished attempts."""
        ...

    @property
    def is_stuck(self) -> bool:
        """Whether the loop cannot make progress on its own."""
        ...

    @property
    def thread_id(self) -> int | None:
        """The ID of the thread that runs the loop, or None before that thread has started."""


class RuntimeClock:
    """The virtual clock of clients and workers."""

    def __init__(self, runtime: SimRuntime) -> None:
        self._runtime = runtime

    def monotonic_ms(self) -> int:
        return MONOTONIC_START_MS + self._runtime.now_ms

    def monotonic_s(self) -> float:
        return self.monotonic_ms() / 1000

    def wall_ms(self) -> int:
        return self._runtime.start_wall_ms + self._runtime.now_ms


@attrs.frozen(eq=False)
class WaitDeadline:
    """The deadline of one async wait, or None for no deadline. Instances are compared by identity."""

    at_ms: int | None


class SimRuntime(SimCluster):
    """A simulated cluster together with its clients, workers and handlers.

    Attributes:
        actors: The simulated clients and workers.
        sync_handlers: The executor for ``def`` handlers.
        errors: ``(task ID, exception)`` for each exception that a handler raised, oldest first.
        loops: The event loops by executor name, each created on first use.
        contexts: The contexts of all attempts that have started.
        streamed_parts: The partial results of each task, by task ID.
    """

    def __init__(self, seed: int, size: int, leases: config.LeasesSection, start_wall_ms: int) -> None:
        super().__init__(seed, size, leases=leases)
        self.start_wall_ms = start_wall_ms
        self.clock = RuntimeClock(self)
        self.actors: list[Actor] = []
        self.loops: dict[str, Loop] = {}
        # The contexts of this simulation's task attempts, by which ``is_in_handler`` recognizes their code.
        self.contexts: set[AttemptContext | None] = set()
        self.streamed_parts: defaultdict[bytes, StreamBuffer] = defaultdict(lambda: StreamBuffer(0))
        self.outbox_log: dict[str, str] = {}  # The type of each task that a client has written to an outbox, by ID.
        self.errors: deque[tuple[str, BaseException]] = deque(maxlen=ERRORS_MAX)
        self.partitions: list[set[str]] = []  # Groups that can reach only each other. Empty without a partition.
        self.sync_handlers = SyncHandlers(
            lambda timeout, is_set: self.drive(is_set, timeout),
            self._sleep_in_handler,
            self.errors,
            self._release_control,
            lambda: None if self._advance_end_ms is None else max(0, self._advance_end_ms - self.now_ms),
        )
        self._advance_end_ms: int | None = None
        self._test_deadlines_ms: dict[int, int] = {}  # By thread: how far the test asked to advance time.
        # By thread: how many `def` handlers were nested when the innermost one began to sleep.
        self._handler_depths_at_sleep: dict[int, int] = {}
        self._sleeps_past_deadline = 0  # How often in a row a handler has slept after the test's deadline.
        self.scheduler = ThreadScheduler(lambda: len(self.sync_handlers.stack))
        # The broker and its applied log index when ``_timer_ms``, the time of its next timer, was computed.
        self._timers_checked_at: tuple[Broker | None, int] = (None, 0)
        self._timer_ms: int | None = None
        self._has_incremental_work = False  # Whether a bulk operation or workflow has work left.
        # One for each of the test's coroutines that is waiting for the simulation.
        self.async_deadlines: list[WaitDeadline] = []
        self.untimed_waits = 0  # The number of waits without a timeout that are in progress.
        self._wait_changes = 0  # How often an async wait has started or ended.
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
        """The simulation's correct Unix time in milliseconds. The nodes' own clocks may differ from it."""
        return self.start_wall_ms + self.now_ms

    @property
    def is_single_node(self) -> bool:
        return len(self.hosts) == 1

    # ---- the network ------------------------------------------------------------------------------------

    def connect(self, endpoint: str, address: Address) -> SimulatedConnection:
        """Open a connection from the named endpoint to a node, or raise ``ConnectFailed``."""
        host = self._hosts_by_address.get(address)
        if host is None or not host.accepts or host.broker is None:
            raise ConnectFailed("connection refused")
        if self.is_partitioned(endpoint, host.name):
            raise ConnectFailed("unreachable because of a network partition")
        return SimulatedConnection(host, host.broker, lambda: self.is_partitioned(endpoint, host.name))

    def is_partitioned(self, name: str, other: str) -> bool:
        """Return whether a partition separates the two. An endpoint that is in no group reaches everything."""
        if not self.partitions:
            return False
        group_indexes = [
            next((index for index, group in enumerate(self.partitions) if member in group), None)
            for member in (name, other)
        ]
        return None not in group_indexes and group_indexes[0] != group_indexes[1]

    def _watch_broker(self, host: Host, broker: Broker) -> None:
        broker.leadership.held_outcomes.is_enabled = False
        if not self.is_single_node:  # A single node has no other node to be compared with.
            super()._watch_broker(host, broker)

    def _serve(self, host: Host) -> None:
        """Run a host's due work. A single node has no peers, so it skips the checks of Raft's safety rules."""
        if self.is_single_node:
            host.serve()  # The base class would run the safety checks after this call.
        else:
            super()._serve(host)

    # ---- driving ------------------------------------------------------------------------------------------

    def advance(self, seconds: float) -> None:
        """Run the simulation for this many virtual seconds. Waiting ``def`` handlers are suspended by then."""
        enclosing_end_ms, self._advance_end_ms = self._advance_end_ms, self.now_ms + round(seconds * 1000)
        try:
            self.drive_until(lambda: False, self._advance_end_ms)
        finally:
            self._advance_end_ms = enclosing_end_ms

    def drive(self, is_done: Callable[[], bool], seconds: float | None) -> bool:
        """Run the simulation until ``is_done`` or for this many virtual seconds, and return whether it is done."""
        return self.drive_until(is_done, None if seconds is None else self.now_ms + max(0, round(seconds * 1000)))

    def drive_until(self, is_done: Callable[[], bool], end_ms: int | None) -> bool:
        """Run the simulation until ``is_done`` or the virtual time ``end_ms``, and return whether it is done.

        A ``def`` task handler runs in the test's thread, and calls this method again when it sleeps. It can thus
        advance time further than the test asked for. To detect that, the ``end_ms`` of the test's own outermost call is
        recorded.
        """
        thread_id = threading.get_ident()
        is_tests_own_deadline = (
            end_ms is not None
            and thread_id not in self._test_deadlines_ms
            and not self.sync_handlers.is_running_in(thread_id)
        )
        if is_tests_own_deadline:
            assert end_ms is not None
            self._test_deadlines_ms[thread_id] = end_ms
        try:
            with self._exclusive_access_with_seed_note():
                return self._drive(is_done, end_ms)
        finally:
            if is_tests_own_deadline:
                del self._test_deadlines_ms[thread_id]

    def _sleep_in_handler(self, seconds: float | None, is_set: Callable[[], bool]) -> bool:
        """Advance virtual time for a sleeping ``def`` task function, and return whether ``is_set`` became true.

        The function runs in the test's thread, so the test cannot continue until the function returns. If the function
        sleeps more than ``OVERRUN_SLEEPS_MAX`` times in a row after the time that the test asked to advance to, this
        raises ``EndlessHandler`` instead of letting the test hang.
        """
        self._sleeps_past_deadline = self._sleeps_past_deadline + 1 if self.is_past_tests_deadline() else 0
        if self._sleeps_past_deadline > OVERRUN_SLEEPS_MAX:
            raise EndlessHandler(
                "a `def` handler keeps waiting and never returns. It runs in the test's thread, so the test cannot "
                "continue. Write the handler as `async def`, or cancel its task first."
            )
        thread_id = threading.get_ident()
        previous_depth = self._handler_depths_at_sleep.get(thread_id, 0)
        # While the number of nested handlers equals this value, the innermost one is asleep rather than working.
        self._handler_depths_at_sleep[thread_id] = len(self.sync_handlers.stack)
        try:
            return self.drive(is_set, seconds)
        finally:
            self._handler_depths_at_sleep[thread_id] = previous_depth

    def is_past_tests_deadline(self) -> bool:
        """Return whether virtual time is beyond the time up to which the test in this thread asked to run.

        That happens when a ``def`` task handler sleeps, because its sleep advances the clock too.
        """
        end_ms = self._test_deadlines_ms.get(threading.get_ident())
        return end_ms is not None and self.now_ms > end_ms

    @contextmanager
    def _exclusive_access_with_seed_note(self) -> Iterator[None]:
        """Take exclusive access to the simulation, and add the seed and the virtual time to any invariant violation."""
        try:
            with self.driving():
                yield
        except InvariantViolation as violation:
            violation.add_note(f"seed {self.seed}, {self.now_ms} ms after the start")
            raise

    def _drive(self, is_done: Callable[[], bool], end_ms: int | None) -> bool:
        """Alternate between doing all ready work and advancing virtual time.

        Time does not advance while another thread is ready to continue, or while real sockets or threads are waking
        coroutines.
        """

        def is_over() -> bool:
            return end_ms is not None and self.now_ms >= end_ms

        while True:
            # Other threads may be waiting for the simulation too. Let those go first whose wait is over.
            self.scheduler.yield_control(lambda: is_done() or is_over(), end_ms)
            if self._run_without_time(is_done):
                return True
            if is_over():
                return False
            if not (self.scheduler.has_ready_waiter or self._poll_external()):
                self._advance(self.scheduler.earliest_deadline(end_ms))

    def _poll_external(self) -> bool:
        """Poll the loops for events from threads and sockets, and return whether a task ran."""
        return any(loop.poll_external() for loop in list(self.loops.values()))

    def _run_without_time(self, is_done: Callable[[], bool]) -> bool:
        """Exchange messages and run handlers without advancing virtual time, until ``is_done`` or no work is left.

        Return whether it is done. If a ``def`` handler is the caller and the worker has asked it to stop, raise
        ``Stopped``.
        """
        while True:
            self._settle()
            self.sync_handlers.raise_stopped(threading.get_ident())
            if is_done():
                return True
            # Run one handler and then check ``is_done`` again, so that a chain of tasks does not nest ever deeper on
            # the stack.
            if not self._run_handler():
                return False

    async def drive_async(
        self, is_done: Callable[[], bool], end_ms: int | None, yield_to_others: Callable[[int], Awaitable[object]]
    ) -> bool:
        """Run the simulation for a test's coroutine until ``is_done`` or ``end_ms``, and return whether it is done.

        The coroutine shares its event loop with others. Before time advances, ``yield_to_others(n)`` lets them run for
        ``n`` loop iterations. Any number of coroutines may call this concurrently, and time never passes the earliest
        of their deadlines.
        """
        deadline = WaitDeadline(end_ms)
        self.async_deadlines.append(deadline)
        self._wait_changes += 1
        seen_wait_changes = 0
        try:
            while True:
                with self._exclusive_access_with_seed_note():
                    if self._run_without_time(is_done):
                        return True
                await yield_to_others(1)
                # Whenever a coroutine has started or ended a wait, give the others ample time to react to that.
                while seen_wait_changes != self._wait_changes:
                    seen_wait_changes = self._wait_changes
                    await yield_to_others(ITERATIONS_AFTER_WAIT_CHANGE)
                with self._exclusive_access_with_seed_note():
                    if self._run_without_time(is_done):
                        return True
                    if end_ms is not None and self.now_ms >= end_ms:
                        return False
                    deadlines_ms = [other.at_ms for other in self.async_deadlines if other.at_ms is not None]
                    first_ms = min(deadlines_ms, default=None)
                    # If the earliest deadline has already passed, its coroutine must see the timeout before time
                    # advances.
                    if first_ms is None or first_ms > self.now_ms:
                        self._advance(first_ms)
        finally:
            self.async_deadlines.remove(deadline)
            self._wait_changes += 1

    def run(self, for_ms: int) -> None:
        """Run the simulation for ``for_ms`` virtual milliseconds, with exclusive access for the calling thread."""
        with self.driving():
            super().run(for_ms)

    def run_until(self, condition: Callable[[], bool], within_ms: int, what: str) -> int:
        """Run the simulation until ``condition`` holds, with exclusive access for the calling thread.

        ``within_ms`` is the limit in virtual time, and ``what`` describes the condition in the error if it is exceeded.
        """
        with self.driving():
            return super().run_until(condition, within_ms, what)

    def step(self) -> None:
        """Do all work that needs no time to pass, including running handlers."""
        # Each handler that runs may send new messages.
        self._settle()
        while self._run_handler():
            self._settle()

    def _settle(self) -> None:
        """Exchange messages between nodes, clients and workers until none are left."""
        while True:
            super().step()
            # The list ensures that all actors run.
            if not sum([actor.pump() for actor in list(self.actors)]):
                break
        if self.is_single_node:
            self._schedule_next_tick()

    def _run_handler(self) -> bool:
        """Run one ``def`` handler, or let an event loop run its coroutines. Return False if there is nothing to run.

        A ``def`` handler's sleep can advance the clock beyond the time that the test asked for, and no further ``def``
        handler starts then. A handler that waits for something else, such as a child task's result, still lets others
        start.
        """
        thread_id = threading.get_ident()
        # The innermost handler is asleep if no other handler has been nested since its sleep began.
        is_sleeping_past_deadline = self.is_past_tests_deadline() and self._handler_depths_at_sleep.get(
            thread_id, 0
        ) == len(self.sync_handlers.stack)
        return (not is_sleeping_past_deadline and self.sync_handlers.run_one(thread_id)) or any(
            loop.pump() for loop in list(self.loops.values())
        )

    def _due_ms(self) -> int | None:
        """Return the earliest virtual time at which a node, client, worker or event loop has work, or None."""
        due = [self._node_due_ms(), *[actor.due_ms() for actor in self.actors]]
        due += [loop.due_ms() for loop in self.loops.values()]
        return min((at_ms for at_ms in due if at_ms is not None), default=None)

    def _node_due_ms(self) -> int | None:
        """Return the virtual time at which a broker node next has work, or None.

        A single node has no peers, so its Raft heartbeat timer is ignored. This lets the clock skip idle periods.
        """
        due_ms = super()._due_ms()
        if self.is_single_node and due_ms is not None and due_ms > self.now_ms:
            for host in self.hosts.values():
                if host.broker is not None and host.broker.is_serving:
                    # The host's next periodic tick, or the next time at which its Raft node must run.
                    return min(host.tick_ms, host.wake_ms)
        return due_ms

    def _schedule_next_tick(self) -> None:
        """Schedule a single node's next periodic tick as late as possible, so that the clock can skip idle time.

        The node keeps its normal tick rate while a bulk operation or workflow has work left. It ticks every
        ``LEASE_TICK_MS`` while a lease or session could expire because no simulated worker renews it. Otherwise, it
        ticks at its next timer or request deadline, and at least every ``IDLE_TICK_MS``.
        """
        for host in self.hosts.values():
            broker = host.broker
            if broker is None or not broker.is_serving or host.is_paused:
                continue
            # Timers and remaining work change only when a log entry is applied, so read them again only then.
            if self._timers_checked_at != (broker, broker.applied_index):
                self._timers_checked_at = (broker, broker.applied_index)
                self._timer_ms = self._next_timer_ms(broker)
                self._has_incremental_work = bool(
                    queries.list_unfinished_jobs(broker.txn)
                ) or queries.has_workflow_work(broker.txn)
            # Each tick does a part of this work.
            if self._has_incremental_work or broker.authenticator.password_checker.is_busy:
                host.tick_ms = min(host.tick_ms, self.now_ms + periodic.TICK_MS)
                continue
            # Leases age only while the node ticks. Running simulated workers renew their leases, so those need no
            # ticks. As a side effect, a worker's request for tasks may wait at the broker for longer than it asked.
            has_unrenewed_leases = self._has_unrenewed_leases(broker.leadership.leases)
            wait_ms = LEASE_TICK_MS if has_unrenewed_leases else IDLE_TICK_MS
            if self._timer_ms is not None:
                wait_ms = min(wait_ms, self._timer_ms - broker.replica.log_time.now_ms())
            deadline_ms = broker.deadlines.wait_ms()
            has_waiting_clients = len(broker.replica.waits) + len(broker.leadership.limit_waits) > 0
            has_filling_batch = broker.leadership.claims.batch_waits.has_timer
            if deadline_ms is not None and (has_unrenewed_leases or has_waiting_clients or has_filling_batch):
                wait_ms = min(wait_ms, deadline_ms)
            host.tick_ms = host.wake_ms = self.now_ms + max(1, wait_ms)

    def _next_timer_ms(self, broker: Broker) -> int | None:
        """Return the log time of the state machine's next timer, or None."""
        settings = broker.replica.applier.machine.settings
        due = [queries.next_due_ms(broker.txn, kind, settings) for kind in Timer]
        return min((at_ms for at_ms in due if at_ms is not None), default=None)

    def _has_unrenewed_leases(self, leases: LeaseTable) -> bool:
        """Return whether the broker has leases or sessions that no simulated worker renews, so that they can expire."""
        lease_counts_by_session: dict[bytes, int] = {}
        for actor in self.actors:
            lease_counts_by_session |= actor.sessions
        return len(leases) != sum(lease_counts_by_session.values()) or any(
            session not in lease_counts_by_session for session in leases.sessions
        )

    # ---- threads --------------------------------------------------------------------------------------

    @contextmanager
    def driving(self) -> Iterator[None]:
        """Give the calling thread exclusive access to the simulation for the duration of the block.

        Other threads can use the simulation only while this thread waits inside the block. Raises ``InvalidState`` if
        the simulation ends in the meantime.
        """
        # A thread that has a task handler's context variables, but is not the handler's own thread, was started by that
        # handler.
        is_started_by_handler = self.is_in_handler and not self._is_handler_thread
        with self.scheduler.call(is_started_by_handler):
            yield

    @contextmanager
    def _release_control(self) -> Iterator[None]:
        self.scheduler.release()
        try:
            yield
        finally:
            self.scheduler.acquire()

    def current_loop(self) -> Loop | None:
        """Return the handlers' event loop that runs in this thread, or None."""
        thread_id = threading.get_ident()
        return next((loop for loop in self.loops.values() if loop.thread_id == thread_id), None)

    # ---- queries --------------------------------------------------------------------------------------

    def count_tasks(self, *states: State) -> int:
        """Return the number of tasks in these states according to the leader, or 0 if there is no leader."""
        leader = self.leader()
        if leader is None:
            return 0
        counts = queries.count_tasks(self.broker(leader).txn)
        return sum(counts[state.name.lower()] for state in states)

    def count_unfinished(self) -> int:
        return self.count_tasks(*(state for state in State if state not in FINAL_STATES))

    def has_workflow_work(self) -> bool:
        """Return whether the leader has yet to reach some tasks of a workflow, as after the retry of a large group."""
        leader = self.leader()
        return leader is not None and queries.has_workflow_work(self.broker(leader).txn)

    def has_triggered_hook(self, *, only_due: bool = False) -> bool:
        """Return whether the leader has yet to submit a finished task's hook. ``only_due`` ignores delayed hooks."""
        leader = self.leader()
        if leader is None:
            return False
        replica = self.broker(leader).replica
        due_ms = queries.next_due_ms(replica.txn, Timer.HOOK, replica.machine.settings)
        return due_ms is not None and not (only_due and due_ms > replica.log_time.now_ms())

    @property
    def is_in_handler(self) -> bool:
        """Whether the caller is one of this simulation's handlers, or a thread with such a handler's context.

        Handlers of another simulation do not count, because a test may run several.
        """
        return CURRENT.get(None) in self.contexts or self._is_handler_thread

    @property
    def _is_handler_thread(self) -> bool:
        return self.sync_handlers.is_running_in(threading.get_ident()) or self.current_loop() is not None

    @property
    def has_attempts(self) -> bool:
        """Whether a handler is running or queued."""
        return bool(
            self.sync_handlers.queued
            or self.sync_handlers.stack
            or any(loop.attempt_count for loop in self.loops.values())
        )
