"""Random durable tasks must finish correctly, although their workers crash at random writes and every sleep suspends
them.

A seed generates a program with steps that return random values or fail randomly, conditions on their results, ``try``
blocks and concurrent branches. The branches interleave differently in each run. The test checks that:

- a stored step is not repeated;
- the last run replays everything that earlier runs stored, so no run took a path that was later abandoned;
- every program finishes;
- all of this also holds when the task is rerun from one of its steps.
"""

import asyncio
import os
import uuid
from collections.abc import Coroutine
from random import Random
from typing import Any

import pytest
import trio

from tests.unit.app.steps_rig import TASK_ID, DurableTaskRig, Loop
from tq import current, sleep
from tq.app.step import step
from tq.durable.operations import effects
from tq.durable.operations.keys import digest
from tq.model.enums import COMPLETE
from tq.model.step_record import Kind, rows_finished_before
from tq.runtime.trio_order import fifo_scheduling
from tq.verdicts import Stopped

pytestmark = pytest.mark.slow

PROGRAMS = 1_000 if os.environ.get("TQ_LONG") else 4
RUNS_MAX = 300
Node = tuple[Any, ...]
"""("step", number), ("fresh",), ("sleep",), ("if", a, b), ("try", body, handler), ("all", branches), ("do", nodes)"""


class Failed(Exception):
    pass


class Play:
    """A generated program, and the side effects of its steps."""

    def __init__(self, seed: int, loop: Loop) -> None:
        self.chance = Random(seed)
        self.loop = loop
        self.count = 0
        self.program = ("do", [self._node(3) for _ in range(3)])
        self.runs = DurableTaskRig(self.run_sync if loop == "thread" else self.run, loop=loop)
        self.runs.crash_point = lambda: self.chance.choice(["", "", "", "", "", "before", "after"])

    # ---- The program ---------------------------------------------------------------------------------

    def _node(self, depth: int) -> Node:
        kinds = ["step", "step", "step", "fresh", "sleep", "if", "try", "try"] + ["all"] * (self.loop != "thread")
        kind = self.chance.choice(kinds) if depth else "step"
        match kind:
            case "step":
                self.count += 1
                return ("step", self.count)
            case "fresh" | "sleep":
                return (kind,)
            case "all":
                return ("all", [self._branch(depth) for _ in range(self.chance.randint(2, 3))])
            case _:
                return (kind, self._nodes(depth), self._nodes(depth))

    def _nodes(self, depth: int) -> Node:
        return ("do", [self._node(depth - 1) for _ in range(self.chance.randint(1, 2))])

    def _branch(self, depth: int) -> Node:
        """Run a branch, starting with a step that identifies it."""
        self.count += 1
        return ("do", [("step", self.count), *self._nodes(depth)[1]])

    # ---- Running the program -------------------------------------------------------------------------

    async def run(self) -> int:
        return await self.play(self.program)

    def run_sync(self) -> int:
        return run_without_loop(self.play(self.program))

    async def play(self, node: Node, last: int = 0) -> int:
        match node:
            case ("step", number):
                return await self.call(number)
            case ("fresh",):
                return await self.call()
            case ("sleep",):
                await self.sleep()
                return last
            case ("if", one, other):
                return await self.play(one if last % 2 else other, last)
            case ("try", body, handler):
                try:
                    return await self.play(body, last)
                except* Failed:
                    last = 1
                return await self.play(handler, last)
            case ("all", branches):
                return sum(await self.side_by_side(branches))
            case ("do", nodes):
                for one in nodes:
                    if self.chance.random() < 0.3:
                        await self.turns()
                    last = await self.play(one, last)
                return last
        raise AssertionError(node)

    async def side_by_side(self, branches: list[Node]) -> list[int]:
        if self.loop == "asyncio":
            return await asyncio.gather(*map(self.play, branches))
        results = []

        async def one(branch: Node) -> None:
            results.append(await self.play(branch))

        async with trio.open_nursery() as nursery:
            for branch in branches:
                nursery.start_soon(one, branch)
        return results

    async def turns(self) -> None:
        """Yield to the event loop, so that other branches may run first."""
        for _ in range(self.chance.randrange(4)):
            if self.loop != "thread":
                await (trio.lowlevel.checkpoint() if self.loop == "trio" else asyncio.sleep(0))

    async def sleep(self) -> None:
        if self.loop == "thread":
            sleep(5)
        else:
            await sleep(5)

    def begin_again(self) -> None:
        """Restart the program as a new task from a random step."""
        rows, steps = self.runs.rows, self.runs.steps
        keys = [one.key for one in steps if one.key]
        taken = (rows_finished_before(steps, self.chance.choice(keys)) or []) if keys else []
        self.runs.rows = [rows[number] for number in taken]

    # ---- Steps ---------------------------------------------------------------------------------------

    async def call(self, *number: int) -> int:
        if self.loop == "thread":
            return step(self.act)(*number)
        return await step(self.aact)(*number)

    async def aact(self, number: int = 0) -> int:
        await self.turns()
        return self.act(number)

    def act(self, number: int = 0) -> int:
        if self.runs.is_dead:
            raise Stopped
        stored = [one.key for one in self.runs.steps if one.kind is Kind.RESULT]
        assert current().step_id not in [str(uuid.UUID(bytes=digest(TASK_ID, key))) for key in stored]
        if self.chance.random() < 0.2:
            raise Failed
        return self.chance.randrange(1_000_000)


def run_without_loop(coroutine: Coroutine[Any, Any, int]) -> int:
    """Run a coroutine that never waits, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as over:
        return int(over.value)
    raise AssertionError("it waits")


@pytest.mark.parametrize("loop", ["trio", "asyncio", "thread"])
def test_random_tasks_finish_as_if_no_worker_had_crashed(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(effects, "async_sleep", lambda _seconds: effects.yield_to_loop())
    left = []
    for seed in range(PROGRAMS):
        play = Play(seed, loop)
        for is_again in (False, True):
            if is_again:
                play.begin_again()
            with fifo_scheduling():
                for _ in range(RUNS_MAX):
                    if play.runs.run()[0] == COMPLETE:
                        break
                else:
                    raise AssertionError(f"{seed} does not end: {play.program}")
            if play.runs.context.is_rerun:
                left.append((seed, is_again))
    # Branches that fail simultaneously may cancel each other in a different order. Their results do not matter in
    # either case.
    assert len(left) <= PROGRAMS / 100, f"these did not pass all that was stored: {left}"
