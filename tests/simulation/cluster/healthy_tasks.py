"""Checks that a task whose handler would succeed in time does not become dead.

Real worker cores run healthy tasks, each with a single attempt, beside tasks that kill their worker. A supervisor
restarts the workers after a random delay, while deploys, kills and broker outages occur. The scenario avoids only the
exceptions that the guarantees page lists.
"""

import random
from datetime import timedelta

import trio

from tq import App, Retry, current
from tq.limits import CRASHES_MAX_DEFAULT
from tq.testing import Cluster, cluster
from tq.worker.core import WorkerState

LEASE_S = 10
SECONDS_MAX = 5_000
TIMEOUT_MARGIN_S = 3


class Scenario:
    def __init__(self, seed: int, simulation: Cluster) -> None:
        self.chance, self.simulation = random.Random(seed), simulation
        self.app = App(runtime="trio")
        self.slots = self.chance.choice([2, 4, 8])
        self.workers: list = []
        self.restarts: dict = {}  # The time at which each stopped worker is replaced
        self.outages: list = []  # The Unix times at which the cluster lost and regained its quorum
        self.draining: set = set()
        self.doomed: set = set()  # The workers that a task has just killed
        self.healthy, self.killers = self._submit_tasks()

    def _submit_tasks(self) -> tuple[list, list]:
        @self.app.task(name="work", retry=Retry(max_attempts=1))
        async def work(seconds: float, kills_worker: bool) -> None:
            await trio.sleep(seconds)
            if kills_worker:
                id = current().id
                self.doomed.update(worker for worker in self.workers if worker.is_up and id in worker.running)
                await trio.sleep_forever()

        chance, healthy, killers = self.chance, [], []
        self.workers += [self._start_worker() for _ in range(chance.randint(1, 4))]
        roles = [True] * chance.randint(0, 3) + [False] * chance.randint(3, 20)
        self.is_crashing = any(roles) or chance.random() < 0.3
        for is_killer in chance.sample(roles, len(roles)):
            seconds = chance.uniform(0, 8 if is_killer else 20)
            # Exception: a timeout that passes before a lost worker is detected uses up an attempt.
            timeout = None if self.is_crashing else seconds + TIMEOUT_MARGIN_S
            (killers if is_killer else healthy).append(work.options(timeout=timeout).submit(seconds, is_killer))
        return healthy, killers

    def _start_worker(self):
        return self.simulation.worker(self.app, concurrency=self.slots)

    def run(self) -> None:
        unfinished = [*self.healthy, *self.killers]
        for _ in range(SECONDS_MAX):
            self._advance(1)
            if self.chance.random() < (0.04 if self.is_crashing else 0.2):
                self.chance.choice([self._deploy, self._kill_worker, self._stop_brokers])()
            while unfinished and unfinished[-1].status().ended:
                unfinished.pop()
            if not unfinished:
                break
        states = [(handle.id, handle.status().state) for handle in self.healthy if not self._was_assigned_late(handle)]
        assert [(id, state) for id, state in states if state != "completed"] == []
        assert all(handle.status().reason == "poison" for handle in self.killers)

    def _was_assigned_late(self, handle) -> bool:
        """Exception: a timeout starts when the leader proposes the assignment, even if an outage delays the commit."""
        history = self.app.client.wait(handle.id, 0).history
        starts = [attempt.started_at for attempt in history if attempt.outcome == "timed_out"]
        return any(lost < start < regained for start in starts for lost, regained in self.outages)

    def _advance(self, seconds: int) -> None:
        for _ in range(seconds):
            self.simulation.advance(1)
            now = self.simulation.now
            for number, worker in enumerate(self.workers):
                if worker.is_up and (worker in self.doomed or worker.core.state is WorkerState.STOPPED):
                    worker.kill()
                if not worker.is_up:
                    delay = timedelta(seconds=self.chance.choice([0, 2, 2, 40]))
                    if self.restarts.setdefault(worker, now + delay) <= now:
                        self.workers[number] = self._start_worker()

    def _deploy(self) -> None:
        worker = self.chance.choice(self.workers)
        if worker.is_up:
            worker.core.drain()
            self.draining.add(worker)

    def _kill_worker(self) -> None:
        worker = self.chance.choice(self.workers)
        if not self.is_crashing or not worker.is_up:
            return
        # Exceptions: a task is blamed for its last crash if it ran alone, and for a crash in its own turn.
        crashes = [attempt.context.crashes for attempt in worker.core.attempts.running.values()]
        if len(crashes) == self.slots and max(crashes) < CRASHES_MAX_DEFAULT:
            worker.kill()

    def _stop_brokers(self) -> None:
        # Exceptions: a worker that exits during an outage is lost. That can cause a timeout or a last crash.
        held = [attempt for worker in self.draining if worker.is_up for attempt in worker.core.attempts.leased.values()]
        if any(attempt.timeout_ms or attempt.context.crashes + 1 >= CRASHES_MAX_DEFAULT for attempt in held):
            return
        simulation = self.simulation
        nodes = self.chance.sample(simulation.nodes, self.chance.randint(1, len(simulation.nodes)))
        started = simulation.now
        for node in nodes:
            simulation.kill(node)
        self._advance(self.chance.choice([1, 8, 30]))
        for node in nodes:
            simulation.restart(node)
        simulation.elect()
        if len(nodes) > len(simulation.nodes) // 2:
            self.outages.append((started.timestamp(), simulation.now.timestamp()))


def play(seed: int) -> Scenario:
    size = 3 if seed % 10 == 4 else 1  # A single node simulates much faster.
    with cluster(size, seed=seed, lease=LEASE_S) as simulation:
        scenario = Scenario(seed, simulation)
        scenario.run()
    return scenario
