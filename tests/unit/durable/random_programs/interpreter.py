"""The app under test, whose task functions interpret a random program."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

import trio

from tests.unit.durable.random_programs.generator import Node
from tests.unit.durable.random_programs.runtimes import ThreadRuntime
from tests.unit.durable.virtual_time import run_without_loop
from tq import App, Retry, Signal, current, first, sleep, step
from tq.errors import TaskFailed, WaitTimeout
from tq.verdicts import parts_of
lazy from tests.unit.durable.random_programs.execution import Execution

EXECUTION: ContextVar[Execution] = ContextVar("execution")
CHILD_QUEUE = "children"
HANDLED_ERROR, TIMED_OUT = -1, -2  # The values with which a program continues after an error or a timeout.
_BARE_SITE: ContextVar[int] = ContextVar("bare_site")


class Failed(Exception):
    """The error that steps raise at random."""


RANDOM_ERRORS = (Failed, TaskFailed)
app = App()
promise = app.promise("promise", int)


@app.task(name="child", queue=CHILD_QUEUE)
def child(question: list[int]) -> int:
    raise AssertionError("the execution reports this task's outcome without running it")


@cache
def signal_named(name: str) -> Signal[int]:
    return app.signal(name, int)


async def _run_step(site: int = 0, argument: int = 0, extra: float = 0) -> list[int]:
    """Run the body of a step. A bare step's site is negative."""
    return await EXECUTION.get().run_step(site or -_BARE_SITE.get(), argument)


async def _run_stubborn_step(site: int, argument: int, extra: float) -> list[int]:
    """Run the body of a step that returns a partial result if the task function cancels it."""
    try:
        return await _run_step(site, argument)
    except asyncio.CancelledError:
        if current().cancelled:
            raise
        return [site, argument, 0]


def _run_step_in_thread(site: int = 0, argument: int = 0, extra: float = 0) -> list[int]:
    return list(run_without_loop(_run_step(site, argument)))


STEP_OPTIONS: dict[str, dict[str, Any]] = {
    "step": {},
    "bare": {},
    "renamed": {},
    "stubborn": {},
    "retried": {"retry": Retry(max_attempts=3, backoff_base=0.5)},
    "retried slowly": {"retry": Retry(max_attempts=2, backoff_base=20)},
    "time-limited": {"retry": Retry(max_attempts=2, backoff_base=0.5), "timeout": 1},
}
_ASYNC_STEPS = {kind: step(name=kind, **options)(_run_step) for kind, options in STEP_OPTIONS.items()}
_ASYNC_STEPS["stubborn"] = step(name="stubborn")(_run_stubborn_step)
_STEPS = {kind: step(name=kind, **options)(_run_step_in_thread) for kind, options in STEP_OPTIONS.items()}


async def _interpret(generation: int) -> int:
    """Run the deployed program. ``generation`` counts how often the task has continued as new."""
    execution = EXECUTION.get()
    try:
        return await Interpreter(execution, generation).evaluate(execution.program, 0)
    except BaseException as error:
        # The worker would hide an unexpected error if the run is stopping, or if it is only checking a failed attempt.
        unexpected = [
            part for part in parts_of(error) if isinstance(part, Exception) and not isinstance(part, RANDOM_ERRORS)
        ]
        # In a rehearsal, the steps in `finally` return None.
        if unexpected and not (current().cancelled or _is_rehearsal()):
            execution.checker.violations.append(f"the function raised {unexpected[0]!r}")
        raise


def _is_rehearsal() -> bool:
    return current().step_log is not None and current().step_log.is_rehearsal


def _interpret_in_thread(generation: int) -> int:
    return int(run_without_loop(_interpret(generation)))


def _declare_task(loop: str, *, is_durable: bool) -> Any:
    declare: Any = app.durable_task if is_durable else app.task
    options = {"name": f"{loop}-{is_durable}", "retry": Retry(max_attempts=3, backoff_base=1)}
    if loop == "thread":
        return declare(**options)(_interpret_in_thread)
    return declare(runtime=loop, **options)(_interpret)


TASKS = {
    (loop, is_durable): _declare_task(loop, is_durable=is_durable)
    for loop in ("trio", "asyncio", "thread")
    for is_durable in (True, False)
}
HANDLERS = app.handlers


class Interpreter:
    """One call of the task function. In a thread, its coroutines never yield, so they need no event loop."""

    def __init__(self, execution: Execution, generation: int) -> None:
        self._execution = execution
        self._generation = generation
        self._loop = execution.case.loop
        self._lock: Any = trio.Semaphore(1) if self._loop == "trio" else asyncio.Semaphore(1)
        self._received = [] if _is_rehearsal() else execution.checker.begin_pass()

    async def evaluate(self, node: Node, last: int) -> int:
        """Run a node, and return its value. ``last`` is the value of the previous node."""
        children = node.children
        match node.kind:
            case "do":
                for child_node in children:
                    last = await self.evaluate(child_node, last)
                return last
            case "if":
                return await self.evaluate(children[last % 2], last)
            case "try":
                with suppress(_Handled):
                    return await _converting_errors(self.evaluate(children[0], last))
                return await self.evaluate(children[1], HANDLED_ERROR)
            case "finally":
                try:
                    return await self.evaluate(children[0], last)
                finally:
                    await self.evaluate(children[1], last)
            case "lock":
                async with self._lock:
                    return await self.evaluate(children[0], last)
            case "timeout":
                started_ms = self._execution.now_ms()
                with suppress(TimeoutError, trio.TooSlowError):
                    return await self._with_timeout(node, last)
                if current().is_rerun:
                    self._execution.checker.on_timeout_replayed(self._execution.now_ms() - started_ms)
                return TIMED_OUT
            case "all" | "race":
                return await self._run_branches(node, [partial(self.evaluate, branch, last) for branch in children])
            case "spawn":
                handle = await self._call(self._prepare("child", node.site, last), "submit")
                return _combine(await self.evaluate(children[0], last), await self._call(handle, "result"))
            case "continue":
                if not self._generation:
                    self._execution.task.continue_as_new(self._generation + 1)
                return last
        with suppress(TimeoutError, WaitTimeout):
            return await (self._call_step(node, last) if node.kind in STEP_OPTIONS else self._wait(node, last))
        return TIMED_OUT

    async def _call(self, target: Any, method: str, *args: Any) -> Any:
        """Call a blocking method in a thread, or else its asynchronous form."""
        if self._loop == "thread":
            return getattr(target, method)(*args)
        return await getattr(target, "a" + method)(*args)

    async def _call_step(self, node: Node, last: int) -> int:
        _BARE_SITE.set(node.site)
        args = () if node.kind == "bare" else (node.site, last, node.value)
        result = _STEPS[node.kind](*args) if self._loop == "thread" else await _ASYNC_STEPS[node.kind](*args)
        return int(result[-1])

    async def _wait(self, node: Node, last: int) -> int:
        """Run one of the durable waits, and return a value that depends on its outcome."""
        signals = [signal_named(name) for name in node.signals]
        match node.kind:
            case "sleep":
                await sleep(node.value)
                return last
            case "receive":
                value = await self._call(signals[0], "receive", node.value or None)
                self._received.append(value)
                return _combine(last, value)
            case "first":
                tasks = [self._prepare(node.task, node.site, last)] if node.task else []
                index, value = await first(*signals, *tasks, *([node.value] if node.value else []))
                if index < len(signals):
                    self._received.append(value)
                    self._execution.checker.on_signal_won(value)
                return _combine(last, index, value or 0)
        return int(await self._call(self._prepare(node.kind, node.site, last), "result", node.value or None))

    def _prepare(self, kind: str, site: int, argument: int) -> Any:
        """Return a prepared call of a child task or a promise."""
        if kind == "child":
            return child.task([site, argument])
        key = f"{self._generation} {site} {argument}" if kind == "keyed promise" else None
        return promise.task([site, argument], key=key)

    async def _with_timeout(self, node: Node, last: int) -> int:
        seconds = node.value * self._execution.case.time_scale
        if self._loop == "trio":
            with trio.fail_after(seconds):
                return await self.evaluate(node.children[0], last)
        if node.site % 2:
            return await asyncio.wait_for(self.evaluate(node.children[0], last), seconds)
        async with asyncio.timeout(seconds):
            return await self.evaluate(node.children[0], last)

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

        runtime = self._execution.runtime
        if isinstance(runtime, ThreadRuntime):  # Threads are not ordered, so the value ignores their order.
            values = runtime.run_in_threads(branches)
        elif self._loop == "trio":
            async with trio.open_nursery() as nursery:
                for branch in branches:
                    nursery.start_soon(run, branch, nursery.cancel_scope.cancel)
        elif node.kind == "all" and node.value:
            await asyncio.gather(*(run(branch, list) for branch in branches))
        else:
            # A task group can leave its task marked as cancelling, which breaks later timeouts on Python 3.11.2.
            await asyncio.create_task(run_in_group())
        return _combine(*values)


def _combine(*values: int) -> int:
    return hash(values) % 1_000_000


class _Handled(Exception):
    """Replaces an error that a "try" node handles."""


async def _converting_errors(block: Awaitable[int]) -> int:
    """Await a block, and raise ``_Handled`` for a random error or a group that contains only such errors."""
    try:
        return await block
    except RANDOM_ERRORS:
        raise _Handled from None
    except ExceptionGroup as group:
        if group.split(RANDOM_ERRORS)[1] is not None:
            raise
        raise _Handled from None
