"""Generates random durable programs, and checks their replay after a crash at each write.

A program is a tree of steps, sleeps, conditions, error handlers, concurrent branches, races, semaphores and timeouts.
Its steps take a random time, return random values and fail at random, differently in every run. The real engine runs it
in virtual time against a list of rows. A crash at a write leaves a prefix of the rows, so each prefix of a complete
history is resumed: with the same program, and with a mutated one. The checks are:

- A step whose result is stored does not run again.
- Unless an attempt has failed, each step receives the argument that it was stored with, so races keep their winners.
- No run hangs, and an unchanged program pauses only because a retry resembles the failed attempt.
- A task that a mutation pauses has written nothing, so it is safe to roll the mutation back.

Run many programs with ``python -m tests.unit.app.durable.random_programs --programs 100000``.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context as Variables
from contextvars import ContextVar, copy_context
from functools import partial
from random import Random
from typing import Any

import attrs
import structlog
import trio
import trio.testing

from tests.unit.app.durable.virtual_time import run_in_virtual_time, run_on_asyncio, run_on_trio, run_without_loop
from tests.unit.app.steps_rig import TASK_ID, DurableTaskRig, Loop
from tq import sleep
from tq.app.durable.step import step
from tq.app.invoke import make_handler
from tq.model.divergence import Cause, Divergence
from tq.model.enums import COMPLETE, FAIL, PAUSE, WAIT
from tq.model.step_record import Kind, decode
from tq.protocol.outcomes import AttemptOutcome
from tq.worker.context import Context
from tq.worker.durable import sequencer
from tq.worker.durable.writer import Row, WriteCallback
from tq.worker.executors.invoke import ainvoke, invoke
from tq.worker.handlers import Handler

LOOPS: tuple[Loop, ...] = ("trio", "asyncio", "thread")
RUNS_MAX = 200
IDLE_FAILURES_MAX = 3  # An error that passed a `finally` block with a step is final, so its task never completes.


class Failed(Exception):
    """The error that steps raise at random."""


@attrs.frozen
class Node:
    """One construct of a program. ``site`` identifies it, also after a mutation, and ``value`` is its parameter."""

    kind: str
    site: int
    children: tuple[Node, ...] = ()
    value: float = 0


# ---- Generating and mutating programs ----------------------------------------------------------------


class Generator:
    def __init__(self, random: Random, loop: Loop) -> None:
        self._random = random
        self._loop = loop
        self._sites = 0

    def program(self) -> Node:
        return self._make("do", *(self._node(2, frozenset()) for _ in range(self._random.randint(2, 3))))

    def _make(self, kind: str, *children: Node, value: float = 0) -> Node:
        self._sites += 1
        return Node(kind, self._sites, children, value)

    def _node(self, depth: int, excluded: frozenset[str]) -> Node:
        kinds = ["step", "step", "bare", "sleep"]
        if depth:
            kinds += ["if", "try", "finally", "all", "all"]
            kinds += [] if self._loop == "thread" else ["race", "race", "timeout", "lock"]
        kind = self._random.choice([kind for kind in kinds if kind not in excluded])
        match kind:
            case "step" | "bare":
                return self._make(kind)
            case "sleep":
                return self._make(kind, value=self._random.choice([0.5, 2.5, 40]))
            case "all" | "race":
                excluded |= {"sleep"} if self._loop == "thread" else set()  # Threads have no virtual time.
                branches = [self._branch(depth, excluded) for _ in range(self._random.randint(2, 3))]
                # The step after the branches receives the order in which they finished.
                return self._make(
                    "do", self._make(kind, *branches, value=self._random.randrange(2)), self._make("step")
                )
            case "timeout":
                return self._make(kind, self._block(depth, excluded), value=self._random.uniform(0.2, 3))
            case "lock":
                return self._make(kind, self._block(depth, excluded | {"lock"}))
            case _:
                return self._make(kind, self._block(depth, excluded), self._block(depth, excluded))

    def _block(self, depth: int, excluded: frozenset[str]) -> Node:
        return self._make("do", *(self._node(depth - 1, excluded) for _ in range(self._random.randint(1, 2))))

    def _branch(self, depth: int, excluded: frozenset[str]) -> Node:
        """Return a branch that starts with a step, so that its calls differ from those of its siblings."""
        is_locked = self._loop != "thread" and "lock" not in excluded and self._random.random() < 0.3
        excluded |= {"lock"} if is_locked else set()
        rest = [self._node(depth - 1, excluded) for _ in range(self._random.randrange(2))]
        branch = self._make("do", self._make("step"), *rest)
        return self._make("lock", branch) if is_locked else branch

    def mutate(self, node: Node) -> Node:
        """Return the program with one careless change."""
        if node.children and self._random.random() < 0.7:
            children = list(node.children)
            index = self._random.randrange(len(children))
            children[index] = self.mutate(children[index])
            return attrs.evolve(node, children=tuple(children))
        changes = [self._make("do", self._make("step"), node), self._make("do")]
        if node.kind in ("step", "sleep", "timeout"):  # Another argument or duration.
            changes.append(attrs.evolve(node, value=node.value + 1))
        if node.kind == "step":
            changes.append(attrs.evolve(node, kind="renamed"))
        if node.children:
            changes += [attrs.evolve(node, children=node.children[::-1]), node.children[0]]
        return self._random.choice(changes)


# ---- Running programs --------------------------------------------------------------------------------

_EXECUTION: ContextVar[Execution] = ContextVar("execution")
_BARE_SITE: ContextVar[int] = ContextVar("bare_site")


def _act(site: int = 0, argument: int = 0, salt: float = 0) -> list[int]:
    return _EXECUTION.get().act(site or -_BARE_SITE.get(), argument)


async def _aact(site: int = 0, argument: int = 0, salt: float = 0) -> list[int]:
    await _EXECUTION.get().take_time()
    return _act(site, argument)


def _as_step(function: Any, name: str) -> Any:
    """Make a step with this name. ``step(name=...)`` is avoided, so that the test also runs on earlier versions."""
    function.__qualname__ = name
    return step(function)


_STEPS = {kind: _as_step(_act, kind) for kind in ("step", "bare", "renamed")}
_ASYNC_STEPS = {kind: _as_step(_aact, kind) for kind in ("step", "bare", "renamed")}


class Execution(DurableTaskRig):
    """One task, which runs a program until it completes or pauses.

    Attributes:
        failed_at: The length of the history when an attempt first failed.
        violations: What the checks in the steps have found.
    """

    def has_backlog(self) -> bool:
        return False

    def __init__(self, case: Case, program: Node, rows: list[list[Any]], failed_at: float) -> None:
        super().__init__(self._call_in_thread if case.loop == "thread" else self._call, loop=case.loop)
        self.case = case
        self.program = program
        self.failed_at = failed_at
        self.violations: list[str] = []
        self.now = rows[-1][0] if rows else 0
        self.suspend_after_ms = 0 if case.loop == "thread" else case.random.choice([0, 5_000])
        self._stored: dict[int, set[int]] = {}  # The arguments of the stored results, by site.
        self._clock: Callable[[], float] = lambda: 0.0
        self._started_s = 0.0
        self._steps_run = 0
        self._is_mutated = program is not case.program
        options: dict[str, Any] = {"is_durable": True} if case.is_durable else {}
        self._handler = Handler("t", make_handler(self.definition, **options), "thread", "", reads_pages=True)
        for row in rows:
            self._store(*row)

    # ---- The broker and the worker ---------------------------------------------------------------------

    def now_ms(self) -> int:
        return self.now + round((self._clock() - self._started_s) * 1000)

    def _store(self, time_ms: int, row: bytes) -> None:
        self.rows.append([time_ms, row])
        if row[1] == Kind.RESULT:
            site, argument, _value = json.loads(decode(row).result or b"")
            self._stored.setdefault(site, set()).add(argument)

    def append_steps(self, context: Context, number: int, rows: list[Row], done: WriteCallback) -> None:
        assert number == len(self.rows)
        for row, _undo, _has_progressed in rows:
            self._store(self.now_ms(), row)
        reply = partial(done, (self.now_ms(), [0] * len(rows)))
        if self.loop == "thread" or self.case.random.random() < 0.5:
            reply()
        elif self.loop == "asyncio":
            asyncio.get_running_loop().call_later(0.01, reply, context=Variables())
        else:
            trio.lowlevel.spawn_system_task(_call_later, 0.01, reply)

    async def finish(self) -> Divergence | None:
        """Run the task until it completes or keeps failing, or return why it paused."""
        idle_failures = 0
        for _ in range(RUNS_MAX):
            steps_before = self._steps_run
            kind, body = await self._run_once()
            assert not self.violations, self.violations
            if kind in (COMPLETE, PAUSE):
                return None if kind == COMPLETE else Divergence(*body)
            if kind == WAIT:
                self.now = max(self.now, body[1])
            else:
                assert kind == FAIL, (kind, body)
                assert "Failed" in body[0][2], body[0][2][-250:]
                self.failed_at = min(self.failed_at, len(self.rows))
                idle_failures = idle_failures + 1 if self._steps_run == steps_before else 0
                if idle_failures == IDLE_FAILURES_MAX:
                    return None
        raise AssertionError("the task does not finish")

    async def _run_once(self) -> AttemptOutcome:
        history = [self.now, list(self.rows), None] if self.rows else None
        context = Context(TASK_ID, "t", "q", 1, 0, 1, None, {}, None, self, max_attempts=2, remembered=history)
        _EXECUTION.set(self)
        if self.loop == "thread":
            # Virtual time stands still in threads, so the engine counts polls to detect a divergence.
            sequencer.POLL_S = 0.001 if self._is_mutated else 0.5  # type: ignore[misc]
            return invoke(self._handler, self.payload, context)
        self._clock = trio.current_time if self.loop == "trio" else asyncio.get_running_loop().time
        self._started_s = self._clock()
        run = run_on_trio if self.loop == "trio" else run_on_asyncio
        outcome = await run(partial(ainvoke, self._handler, self.payload, context))
        self.now, self._started_s = self.now_ms(), self._clock()
        return outcome

    # ---- Steps -----------------------------------------------------------------------------------------

    async def take_time(self) -> None:
        seconds = self.case.random.choice([None, 0, self.case.random.uniform(0, 2) * self.case.time_scale])
        if seconds is not None:
            await (trio if self.loop == "trio" else asyncio).sleep(seconds)

    def act(self, site: int, argument: int) -> list[int]:
        """Check that the step at this site may run, and return ``[site, argument, a random value]``."""
        self._steps_run += 1
        stored = self._stored.get(site, ())
        # A plain task does not record unhandled errors, so any error can change the path of its next run.
        is_path_fixed = self.failed_at > len(self.rows) if self.case.is_durable else not self.case.failure_rate
        if self._is_mutated and not self.case.is_durable:
            pass  # A plain task makes no promise for changed code, except that it does not hang.
        elif site < 0 and (self._is_mutated or not is_path_fixed):
            pass  # Calls without arguments are equal, so they may exchange their results.
        elif argument in stored:
            self.violations.append(f"the stored step at site {site} ran again")
        elif stored and is_path_fixed:
            self.violations.append(f"the step at site {site} ran again with another argument")
        if self.case.random.random() < self.case.failure_rate:
            raise Failed
        return [site, argument, self.case.random.randrange(1_000)]

    # ---- The task function -----------------------------------------------------------------------------

    async def _call(self) -> int:
        lock = trio.Semaphore(1) if self.loop == "trio" else asyncio.Semaphore(1)
        return await self._evaluate(self.program, 0, lock)

    def _call_in_thread(self) -> int:
        return run_without_loop(self._evaluate(self.program, 0, None))

    async def _evaluate(self, node: Node, last: int, lock: Any) -> int:
        """Run a node, and return its value. ``last`` is the value of the previous node."""
        children = node.children
        match node.kind:
            case "step" | "renamed" | "bare":
                _BARE_SITE.set(node.site)
                args = () if node.kind == "bare" else (node.site, last, node.value)
                if self.loop == "thread":
                    return int(_STEPS[node.kind](*args)[2])
                return int((await _ASYNC_STEPS[node.kind](*args))[2])
            case "sleep":
                await sleep(node.value)
            case "do":
                for child in children:
                    last = await self._evaluate(child, last, lock)
            case "if":
                return await self._evaluate(children[last % 2], last, lock)
            case "try":
                with suppress(_Handled), _converting(Failed):
                    return await self._evaluate(children[0], last, lock)
                return await self._evaluate(children[1], -1, lock)
            case "finally":
                try:
                    return await self._evaluate(children[0], last, lock)
                finally:
                    await self._evaluate(children[1], last, lock)
            case "lock":
                async with lock:
                    return await self._evaluate(children[0], last, lock)
            case "timeout":
                with suppress(TimeoutError, trio.TooSlowError):
                    return await self._with_timeout(node, self._evaluate(children[0], last, lock))
                return -2
            case _:
                return await self._run_branches(
                    node, [partial(self._evaluate, child, last, lock) for child in children]
                )
        return last

    async def _with_timeout(self, node: Node, coroutine: Awaitable[int]) -> int:
        seconds = node.value * self.case.time_scale
        if self.loop == "trio":
            with trio.fail_after(seconds):
                return await coroutine
        if node.site % 2:
            return await asyncio.wait_for(coroutine, seconds)
        async with asyncio.timeout(seconds):
            return await coroutine

    async def _run_branches(self, node: Node, branches: list[Callable[[], Coroutine[Any, Any, int]]]) -> int:
        """Run branches concurrently, and return a value that depends on the order in which they finished."""
        values: list[int] = []

        async def run(branch: Callable[[], Awaitable[int]], cancel: Callable[[], object]) -> None:
            values.append(await branch())
            if node.kind == "race":
                cancel()

        async def run_in_group() -> None:
            tasks: list[asyncio.Task[None]] = []

            def cancel_others() -> None:
                for task in tasks:
                    if task is not asyncio.current_task():
                        task.cancel()

            async with asyncio.TaskGroup() as group:
                tasks += [group.create_task(run(branch, cancel_others)) for branch in branches]

        if self.loop == "thread":
            with ThreadPoolExecutor(len(branches)) as pool:
                futures = [pool.submit(copy_context().run, run_without_loop, branch()) for branch in branches]
            values = [future.result() for future in futures]
        elif self.loop == "trio":
            async with trio.open_nursery() as nursery:
                for branch in branches:
                    nursery.start_soon(run, branch, nursery.cancel_scope.cancel)
        elif node.kind == "all" and node.value:
            await asyncio.gather(*(run(branch, list) for branch in branches))
        else:
            # A task group can leave its task marked as cancelling, which breaks later timeouts on Python 3.11.2.
            await asyncio.create_task(run_in_group())
        return hash(tuple(values)) % 1_000


class _Handled(Exception):
    pass


@contextmanager
def _converting(error_type: type[Exception]) -> Iterator[None]:
    """Raise ``_Handled`` for an error of this type, or a group that contains only such errors."""
    try:
        yield
    except error_type:
        raise _Handled from None
    except ExceptionGroup as group:
        if group.split(error_type)[1] is not None:
            raise
        raise _Handled from None


async def _call_later(seconds: float, callback: Callable[[], None]) -> None:
    await trio.sleep(seconds)
    callback()


# ---- Checking programs -------------------------------------------------------------------------------


class Case:
    """The program of one seed, and its checks. Each check is counted in ``counts``."""

    def __init__(self, seed: int, loop: Loop, counts: Counter[str], *, is_durable: bool) -> None:
        self.seed = seed
        self.loop = loop
        self.counts = counts
        self.is_durable = is_durable
        self.random = Random(seed)
        self.failure_rate = self.random.choice([0, 0.1, 0.25])
        self.time_scale = self.random.choice([1, 20])  # Timeouts may be longer than the engine waits for a call.
        self._generator = Generator(self.random, loop)
        self.program = self._generator.program()

    def check(self, crashes_max: int | None = None) -> None:
        """Check a crash at each write, or at ``crashes_max`` random ones. Raises ``AssertionError``."""
        try:
            with structlog.testing.capture_logs():
                run_in_virtual_time(self.loop, partial(self._check, crashes_max))
        except BaseException as error:
            error.add_note(f"seed {self.seed} on {self.loop}, durable: {self.is_durable}")
            raise
        self.counts["programs"] += 1

    async def _check(self, crashes_max: int | None) -> None:
        reference = self.latest = Execution(self, self.program, [], math.inf)
        self._expect_completion(await reference.finish())
        lengths = range(1, len(reference.rows) + 1)
        for length in self.random.sample(lengths, min(len(lengths), crashes_max or len(lengths))):
            rows = reference.rows[:length]
            failed_at = reference.failed_at if reference.failed_at <= length else math.inf
            self.latest = Execution(self, self.program, rows, failed_at)
            self._expect_completion(await self.latest.finish())
            self.counts["crashes"] += 1
            if self.random.random() < 0.5:
                await self._check_mutation(rows, failed_at)

    async def _check_mutation(self, rows: list[list[Any]], failed_at: float) -> None:
        mutated = self.latest = Execution(self, self._generator.mutate(self.program), rows, failed_at)
        divergence = await mutated.finish()
        self.counts["mutations"] += 1
        self.counts["mutations that paused"] += divergence is not None
        if divergence is not None and divergence.cause != Cause.RESEMBLES and mutated.failed_at == failed_at:
            assert self.is_durable, "a plain task paused"
            assert mutated.rows == rows, "the task started something new before it paused"

    def _expect_completion(self, divergence: Divergence | None) -> None:
        assert divergence is None or divergence.cause == Cause.RESEMBLES, divergence.describe()
        self.counts["retries that paused"] += divergence is not None


def main() -> None:
    parser = argparse.ArgumentParser(description="Check random durable programs.")
    parser.add_argument("--programs", type=int, default=1_000)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--crashes", type=int, help="the number of crashes per program; by default, one at each write")
    parser.add_argument("--seconds", type=float, default=math.inf, help="stop after this much time")
    parser.add_argument("--plain", action="store_true", help="use only @app.task")
    options = parser.parse_args()
    counts: Counter[str] = Counter()
    until = time.monotonic() + options.seconds
    for seed in range(options.first_seed, options.first_seed + options.programs):
        if time.monotonic() > until:
            break
        case = Case(seed, LOOPS[seed % 3], counts, is_durable=seed % 4 > 0 and not options.plain)
        try:
            case.check(options.crashes)
        except (AssertionError, BaseExceptionGroup, asyncio.CancelledError) as error:
            counts["failures"] += 1
            print(f"{error.__notes__[-1]}: {error!r:.300}")
    print(dict(counts))
    raise SystemExit(bool(counts["failures"]))


if __name__ == "__main__":
    main()
