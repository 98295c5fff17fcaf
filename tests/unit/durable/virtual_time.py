"""Test support: event loops that skip all waiting, and detect a run that hangs."""

import asyncio
import selectors
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from typing import Any

import trio
import trio.testing

from tests.unit.app.steps_rig import Loop
from tq.protocol.outcomes import AttemptOutcome
from tq.runtime.trio_order import fifo_scheduling

RUN_S_MAX = 3_600


def run_without_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the coroutine needs an event loop")


async def run_on_trio(function: Callable[..., Awaitable[AttemptOutcome]]) -> AttemptOutcome:
    outcomes = []

    async def run() -> None:
        outcomes.append(await function(trio.Cancelled))
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:  # A timeout around the run would count as one of the task's.
        nursery.start_soon(run)
        await trio.sleep(RUN_S_MAX)
        raise AssertionError("the run hangs")
    return outcomes[0]


async def run_on_asyncio(function: Callable[..., Coroutine[Any, Any, AttemptOutcome]]) -> AttemptOutcome:
    task = asyncio.create_task(function(asyncio.CancelledError))
    done, _pending = await asyncio.wait([task], timeout=RUN_S_MAX)
    assert done, "the run hangs"
    for leftover in asyncio.all_tasks() - {asyncio.current_task()}:
        leftover.cancel()
    return task.result()


class _VirtualSelector(selectors.SelectSelector):
    """Advances virtual time instead of waiting."""

    time_s = 0.0

    def select(self, timeout: float | None = None) -> Any:
        self.time_s += timeout or 0
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._virtual_selector = _VirtualSelector()
        super().__init__(self._virtual_selector)
        self.set_exception_handler(self._check_exception)

    def time(self) -> float:
        return self._virtual_selector.time_s

    def _check_exception(self, _loop: object, report: dict[str, Any]) -> None:
        if "never retrieved" not in report["message"] and "shutdown" not in report["message"]:
            self.default_exception_handler(report)


def run_in_virtual_time(loop: Loop, function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Run a coroutine function on an event loop that skips all waiting, or without a loop."""
    if loop == "trio":
        with fifo_scheduling():
            return trio.run(function, clock=trio.testing.MockClock(autojump_threshold=0))
    if loop == "asyncio":
        with asyncio.Runner(loop_factory=_VirtualLoop) as runner:
            return runner.run(function())
    return copy_context().run(run_without_loop, function())
