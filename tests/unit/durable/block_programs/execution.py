"""Runs a program as ordinary Python, and as a durable task."""

import asyncio
from collections import Counter, defaultdict
from contextlib import asynccontextmanager, contextmanager
from random import Random
from typing import NamedTuple

import trio

from tests.unit.durable.block_programs.generator import Program
from tq import App, Fatal, Retry, current, sleep, step
from tq.testing import memory_broker

ROUND_S = 40
ROUNDS_MAX = 400
DEADLINE_S = 100 * ROUND_S
IDLE_TURNS = 500  # The reference has certainly reached its blocked call after this many turns of its loop.


class Declined(Exception):
    pass


class Result(NamedTuple):
    state: str
    effects: list[str]


def _define(program: Program, runtime: str, **names):
    def spawn(group, function):
        group.create_task(function())

    namespace = {"asyncio": asyncio, "trio": trio, "Declined": Declined, "spawn": spawn, **names}
    exec(program.source(runtime), namespace)
    return namespace["main"]


def _raise_planned_error(program: Program, label: str) -> None:
    if label in program.declined:
        raise Declined(label)
    if label in program.fatal:
        raise Fatal(label)


def run_reference(program: Program) -> Result:
    """Retrying a step in place until its outage ends is the same as meeting no outage."""
    effects, has_ended, is_deferred = [], False, False

    async def act(label, *, is_exit=False):
        nonlocal has_ended, is_deferred
        if is_exit and label == program.blocked and not has_ended:  # The cancellation waits for the cleanup.
            has_ended = is_deferred = True
        await pause(label)
        _raise_planned_error(program, label)
        effects.append(label)

    async def pause(label):
        if (is_deferred and label not in program.cleanup) or (label == program.blocked and not has_ended):
            await asyncio.Event().wait()

    @asynccontextmanager
    async def held(enter, leave):
        await act(enter)
        try:
            yield
        finally:
            await act(leave, is_exit=True)

    async def run():
        nonlocal has_ended, is_deferred
        task = asyncio.create_task(_define(program, "asyncio", act=act, pause=pause, held=held, check=str)())
        for _ in range(IDLE_TURNS):
            await asyncio.sleep(0)
        has_ended, is_deferred = task.cancel() or has_ended, False
        [error] = await asyncio.gather(task, return_exceptions=True)
        return "ended" if has_ended else "completed" if error is None else "dead"

    return Result(asyncio.run(run()), effects)


class DurableRun:
    """Runs the program with its outages, and with crashes and shutdowns.

    Attributes:
        step_ids: The IDs under which each step has been called.
    """

    def __init__(self, program: Program, runtime: str, seed: int) -> None:
        self._program, self._runtime, self._random = program, runtime, Random(seed)
        self._effects: dict[str, None] = {}
        self._tries, self._bug_fences = Counter(), {}
        self._has_ended = False
        self._shares_names = seed % 2 == 0
        self.step_ids = defaultdict(set)

    def _perform(self, label: str) -> None:
        self.step_ids[label].add(current().step_id)
        self._tries[label] += 1
        is_blocked = label == self._program.blocked and not self._has_ended
        if is_blocked or self._tries[label] <= self._program.outages.get(label, 0):
            raise ConnectionError(label)
        _raise_planned_error(self._program, label)
        self._effects[label] = None

    def _check(self, label: str) -> None:
        if label in self._program.bugs and self._bug_fences.setdefault(label, current().fence) == current().fence:
            raise OSError(label)

    def _declare(self, app: App):
        async def perform(label: str) -> None:
            await (asyncio if self._runtime == "asyncio" else trio).sleep(0.01)
            self._perform(label)

        def perform_here(label: str) -> None:
            self._perform(label)

        def act(label):
            function = perform_here if self._runtime == "def" else perform
            return step(name="act" if self._shares_names else label)(function)(label)

        def pause(label):
            return sleep(10 * DEADLINE_S if label == self._program.blocked else ROUND_S / 2)

        @contextmanager
        def held_here(enter, leave):
            act(enter)
            try:
                yield
            finally:
                act(leave)

        @asynccontextmanager
        async def held(enter, leave):
            await act(enter)
            try:
                yield
            finally:
                await act(leave)

        names = {"act": act, "pause": pause, "held": held_here if self._runtime == "def" else held}
        main = _define(self._program, self._runtime, check=self._check, **names)
        retry = Retry(max_attempts=8, backoff_base=2, cap=ROUND_S)
        return app.durable_task(name="main", retry=retry)(main)

    def run(self) -> Result:
        app, random = App(runtime="trio" if self._runtime == "trio" else "asyncio"), self._random
        task, has_deadline = self._declare(app), self._program.blocked is not None and random.random() < 0.3
        with memory_broker() as broker:
            worker, crashes_left = broker.run(app), 2
            handle = task.options(**{"deadline": DEADLINE_S} if has_deadline else {}).submit()
            for _ in range(ROUNDS_MAX):
                broker.advance(random.choice([0.015, 1, ROUND_S, *[DEADLINE_S] * self._has_ended]))
                info = handle.status()
                if info.ended:
                    break
                if not self._has_ended and self._is_blocked(info):
                    self._end(broker, handle, info, has_deadline=has_deadline)
                elif crashes_left and random.random() < 0.15:
                    crashes_left -= 1
                    random.choice([worker.kill, worker.stop])()
                    worker = broker.run(app)
        is_ended = info.state == "cancelled" or info.reason == "deadline"
        return Result("ended" if is_ended else info.state, list(self._effects))

    def _is_blocked(self, info) -> bool:
        is_asleep = info.reason == "asleep" and info.due_at - info.started_at > DEADLINE_S
        return is_asleep or (self._tries[self._program.blocked] > 1 and info.state == "scheduled")

    def _end(self, broker, handle, info, *, has_deadline: bool) -> None:
        if has_deadline and info.reason == "asleep":
            broker.advance(max(0, info.deadline_at - broker.now.timestamp() - 1))
        else:
            handle.cancel()
        self._has_ended = True
