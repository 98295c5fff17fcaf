"""The program of one seed, and the crashes and deployments with which it is checked."""

from collections import Counter
from collections.abc import Mapping
from random import Random

import structlog

from tests.unit.app.steps_rig import Loop
from tests.unit.durable.random_programs.execution import Crashes, Execution
from tests.unit.durable.random_programs.generator import WAITS, Generator
from tests.unit.durable.random_programs.interpreter import STEP_OPTIONS
from tests.unit.durable.virtual_time import run_in_virtual_time

LOOPS: tuple[Loop, ...] = ("trio", "asyncio", "thread")
DEPLOYMENT_RATES = {"failed": 0.4, "crashed": 0.25, "suspended": 0.1}
Counts = Counter[tuple[str, str]]
"""How often each thing has happened, by topic and detail, such as ``("runs", "crashed")``."""


class Case:
    """One program. The seed determines everything, including the loop and the decorator.

    Attributes:
        failure_rate: The probability that a step, a child task or a promise fails.
        time_scale: Multiplies the durations of steps and timeouts, which may exceed the engine's wait for a call.
    """

    def __init__(self, seed: int, counts: Counts, *, is_traced: bool = False) -> None:
        self.seed = seed
        self.loop = LOOPS[seed % 3]
        self.is_durable = seed % 4 > 0
        self._counts = counts
        self._is_traced = is_traced
        self.random = Random(seed)
        self.failure_rate = self.random.choice([0, 0, 0.1, 0.25])
        self.time_scale = self.random.choice([1, 1, 20])
        self.generator = Generator(self.random, self.loop)
        self.program = self.generator.program()

    def count(self, topic: str, detail: str) -> None:
        self._counts[topic, detail] += 1

    def trace(self, *values: object) -> None:
        if self._is_traced:
            print(*values)

    def check(self, *, crashes_at_every_write: bool) -> None:
        """Check the program with crashes and deployments. Raises ``AssertionError`` if it breaks a guarantee."""
        variant = f"{self.loop} {'durable_task' if self.is_durable else 'task'}"
        self.trace(f"seed {self.seed}, {variant}\n{self.program.describe()}")
        self.count("programs", variant)
        self.count("programs by crash plan", "every write" if crashes_at_every_write else "random writes")
        for kind in {node.kind for node in self.program.walk()} - {"do"}:
            self.count("programs that contain", kind)
        check = self._crash_at_every_write if crashes_at_every_write else self._crash_at_random_writes
        try:
            with structlog.testing.capture_logs():
                run_in_virtual_time(self.loop, check)
        except BaseException as error:
            error.add_note(f"seed {self.seed}, {variant}")
            raise

    async def _execute(self, crashes: Crashes, deployment_rates: Mapping[str, float]) -> int:
        """Run the program to its end as a new task, and return the number of its writes."""
        self.trace(f"\nexecution with crashes {crashes}")
        execution = Execution(self, crashes, deployment_rates)
        await execution.finish()
        return execution.writes

    async def _crash_at_every_write(self) -> None:
        """Execute the program without a crash, and then with a crash before each write, sometimes with a deployment."""
        for write in range(1, await self._execute({}, {}) + 1):
            await self._execute({write: "before"}, {})
            if self.random.random() < 0.5:
                await self._execute({write: "before"}, {"crashed": 1})

    async def _crash_at_random_writes(self) -> None:
        """Execute the program once, with crashes at up to three writes, and with deployments between its runs."""
        random = self.random
        calls = sum(node.kind in STEP_OPTIONS or node.kind in WAITS for node in self.program.walk())
        writes = [random.randint(1, limit + 1) for limit in (calls // 2, calls, 2 * calls)]
        await self._execute({write: random.choice(["before", "after"]) for write in writes}, DEPLOYMENT_RATES)
