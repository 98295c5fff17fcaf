"""Injects the faults of a schedule at their times and undoes them later. Faults can overlap.

At most a minority of the nodes is affected at a time, except when all are killed together, because the run tests that
the cluster stays available. At the end, all processes are running and all links work.
"""

import heapq
import itertools
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from tests.tools.torture.chaos import ALL, LEADER, MACHINE_ACTIONS, Fault
from tests.tools.torture.failed import TortureFailed
from tests.tools.torture.group import STOP_SECONDS_MAX, Group
from tq.devserver.processes import Broker, Process, pause_while_alive

SKEW_MS = (-3_600_000, -90_000, -7_000, 7_000, 90_000, 3_600_000)
GRIND_MS = (5, 50, 300)
STOPPED_SECONDS_MAX = 20.0
GRACE_SECONDS_MAX = 5.0


class FaultInjector:
    def __init__(
        self,
        group: Group,
        workers: Mapping[str, Process],
        clients: Mapping[str, Process],
        faults: Counter[str],
        log: Callable[[str], None],
        rng: random.Random,
    ) -> None:
        self._group = group
        self._processes: dict[str, Process] = {**group.by_name, **workers, **clients}
        self._workers = workers
        self._clients = clients
        self._faults = faults
        self._log = log
        self._rng = rng
        self._busy: set[str] = set()
        self._ends: list[tuple[float, int, str, Callable[[], None]]] = []  # (when, order, target, undo)
        self._order = itertools.count()

    def run(self, plan: Iterable[Fault], seconds: float) -> None:
        begun = time.monotonic()
        for fault in plan:
            self._until(begun + fault.at)
            targets = self._targets(fault)
            for target in targets:
                self._begin(fault, target, begun)
            if targets:
                self._faults[f"{fault.action} {self._kind(fault, targets[0])}"] += 1
        self._until(begun + seconds)
        while self._ends:
            self._until(self._ends[0][0])
        for process in self._processes.values():
            self._check_alive(process)

    def _until(self, when: float) -> None:
        """Sleep until ``when``, undoing the faults that expire meanwhile."""
        while self._ends and self._ends[0][0] <= when:
            due, _order, target, undo = heapq.heappop(self._ends)
            time.sleep(max(0.0, due - time.monotonic()))
            undo()
            self._busy.discard(target)
        time.sleep(max(0.0, when - time.monotonic()))

    def _targets(self, fault: Fault) -> list[str]:
        """Return the processes to hit. The list is empty if the target, or too many nodes, already have a fault."""
        nodes = list(self._group.by_name)
        idle = [name for name in nodes if name not in self._busy]
        if fault.target == ALL:
            return idle if len(idle) == len(nodes) else []
        target: str | None = fault.target
        if target == LEADER:
            target = self._group.leader(idle) or (self._rng.choice(idle) if idle else None)
        if target is None or target in self._busy:
            return []
        minority = max(1, (len(nodes) - 1) // 2)
        if target in nodes and len(nodes) - len(idle) >= minority:
            return []
        return [target]

    def _kind(self, fault: Fault, target: str) -> str:
        if fault.target in (LEADER, ALL):
            return fault.target
        return "client" if target in self._clients else "worker" if target in self._workers else "broker"

    def _begin(self, fault: Fault, target: str, begun: float) -> None:
        process = self._processes[target]
        self._check_alive(process)
        kind = self._kind(fault, target)
        self._log(f"  {time.monotonic() - begun:5.1f} s {fault.action} {target} ({fault.seconds:g} s) {kind}")
        undo = self._do(fault.action, process)
        self._busy.add(target)
        heapq.heappush(self._ends, (time.monotonic() + fault.seconds, next(self._order), target, undo))

    def _do(self, action: str, process: Process) -> Callable[[], None]:
        """Inject a fault, and return a function that undoes it."""
        if action == "kill":
            process.kill()
            return process.start
        if action == "restart":
            if process.name not in self._group.by_name:
                process.terminate()
                return lambda: self._replace(process)
            # A broker that has just started has not installed its signal handler yet.
            codes = (0,) if self._group.by_name[process.name].is_ready() else (0, -signal.SIGTERM)
            process.terminate()
            return lambda: self._start_again(process, codes)
        if action == "pause":
            process.pause()
            return process.resume
        if action in MACHINE_ACTIONS:
            return self._inject_machine_fault(action, process)
        assert self._group.links is not None, "a single node has no links"
        return self._group.links.inject(action, process.name, self._rng)

    def _inject_machine_fault(self, action: str, process: Process) -> Callable[[], None]:
        """Inject a machine fault. If a full disk stops the node, undoing the fault restarts it."""
        machine = self._group.machines[process.name]
        match action:
            case "skew":
                machine.wall_offset_ms = self._rng.choice(SKEW_MS)
            case "fill":
                machine.is_full = True
            case "grind":
                machine.sync_ms = self._rng.choice(GRIND_MS)

        def undo() -> None:
            machine.repair()
            if action == "fill" and self._has_stopped(self._group.by_name[process.name]):
                process.start()

        return undo

    def _has_stopped(self, broker: Broker) -> bool:
        """Return whether a full disk made the broker exit. Wait while it is neither ready nor exited."""
        deadline = time.monotonic() + STOPPED_SECONDS_MAX
        while broker.alive and not broker.is_ready() and time.monotonic() < deadline:
            pause_while_alive(broker)
        return not broker.alive

    def _replace(self, process: Process) -> None:
        """Restart a worker as a deployment does. Kill it after the grace period, because its broker may be down."""
        deadline = time.monotonic() + GRACE_SECONDS_MAX
        while process.alive and time.monotonic() < deadline:
            pause_while_alive(process)
        process.kill()
        if process.exit_code not in (0, -signal.SIGTERM, -signal.SIGKILL):
            raise TortureFailed(f"{process.name} stopped with {process.exit_code}\n{process.tail()}")
        process.start()

    def _start_again(self, process: Process, codes: tuple[int, ...]) -> None:
        if process.wait(STOP_SECONDS_MAX) not in codes:
            raise TortureFailed(f"{process.name} stopped with {process.exit_code}\n{process.tail()}")
        process.start()

    def _check_alive(self, process: Process) -> None:
        if not process.alive:
            raise TortureFailed(f"{process.name} exited unexpectedly with status {process.exit_code}\n{process.tail()}")
