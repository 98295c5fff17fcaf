"""Makes trio run ready tasks in the order in which they became ready.

Trio reverses each batch of ready tasks at random, so that programs do not rely on their order. The branches of a
durable task would then take a lock in another order on replay. Trio has no public setting for this, so its private
random generator is replaced, which affects all trio code in the process.

Trio also orders timers with equal deadlines by their memory address. Such ties are common on a virtual clock, so the
timers are numbered in the order in which they were set instead.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from heapq import heappush
from importlib import import_module
from itertools import count
from threading import Lock
from typing import Any, Final

import trio

from tq.runtime.capability import Capability

_RUN_MODULE: Final = "trio._core._run"
_PROBE_ROUNDS: Final = 32  # A random scheduler passes each round with a probability of one half.
_timer_numbers = count()


class _SharedPatches:
    """Keeps trio patched while any block is open. Blocks on different threads can end in any order."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._patches = ExitStack()
        self._open_blocks = 0

    def __enter__(self) -> None:
        with self._lock:
            if not self._open_blocks:
                if TASK_ORDER.is_available():
                    self._patches.enter_context(_ordered_tasks())
                if TIMER_ORDER.is_available():
                    self._patches.enter_context(_ordered_timers())
            self._open_blocks += 1

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self._open_blocks -= 1
            if not self._open_blocks:
                self._patches.close()


_PATCHES: Final = _SharedPatches()


@contextmanager
def fifo_scheduling() -> Iterator[None]:
    """Run ready trio tasks, and timers with equal deadlines, first in, first out during the block."""
    with _PATCHES:
        yield


class _AlwaysReverse:
    """A replacement for trio's random number generator that makes trio reverse every batch of ready tasks.

    Trio runs a batch from its end, so a reversed batch runs in the order in which its tasks became ready.
    """

    def __init__(self, original: object) -> None:
        self._original = original

    def random(self) -> float:
        """Return 0, because trio reverses a batch only if this number is below 0.5."""
        return 0.0

    def __getattr__(self, name: str) -> object:
        return getattr(self._original, name)


@contextmanager
def _ordered_tasks() -> Iterator[None]:
    run: Any = import_module(_RUN_MODULE)
    before = run._r, run._ALLOW_DETERMINISTIC_SCHEDULING
    # If the second setting were True, trio would shuffle each batch instead of reversing it.
    run._r, run._ALLOW_DETERMINISTIC_SCHEDULING = _AlwaysReverse(run._r), False
    try:
        yield
    finally:
        run._r, run._ALLOW_DETERMINISTIC_SCHEDULING = before


def _add_numbered_timer(deadlines: Any, deadline: float, scope: object) -> None:
    heappush(deadlines._heap, (deadline, next(_timer_numbers), scope))
    deadlines._active += 1


@contextmanager
def _ordered_timers() -> Iterator[None]:
    deadlines = import_module(_RUN_MODULE).Deadlines
    before, deadlines.add = deadlines.add, _add_numbered_timer
    try:
        yield
    finally:
        deadlines.add = before


# ---- Probes ------------------------------------------------------------------------------------------


def _probe_task_order() -> bool:
    order: list[int] = []

    async def branch(number: int) -> None:
        for _ in range(_PROBE_ROUNDS):
            order.append(number)
            await trio.lowlevel.checkpoint()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(branch, number)

    with _ordered_tasks():
        trio.run(main)
    return order == [0, 1] * _PROBE_ROUNDS


class _ManualClock(trio.abc.Clock):
    """A clock that the probe sets, so that its result does not depend on the machine's load."""

    now_s = 0.0

    def start_clock(self) -> None:
        """Do nothing, because the clock does not move automatically."""

    def current_time(self) -> float:
        return self.now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.now_s


def _probe_timer_order() -> bool:
    expired: list[trio.CancelScope] = []
    # This is the opposite of trio's own order.
    scopes = sorted((trio.CancelScope() for _ in range(3)), key=id, reverse=True)

    async def wait(scope: trio.CancelScope, task_status: trio.TaskStatus[None]) -> None:
        def on_cancelled(_raise_cancel: object) -> trio.lowlevel.Abort:
            expired.append(scope)
            return trio.lowlevel.Abort.SUCCEEDED

        with scope:
            task_status.started()
            await trio.lowlevel.wait_task_rescheduled(on_cancelled)

    async def main() -> bool:
        async with trio.open_nursery() as nursery:
            for scope in scopes:
                await nursery.start(wait, scope)
            for scope in scopes:
                scope.deadline = 1
            clock.now_s = 1
            await trio.lowlevel.checkpoint()
            is_ordered = expired == scopes
            nursery.cancel_scope.cancel()
        return is_ordered

    clock = _ManualClock()
    with _ordered_timers():
        return trio.run(main, clock=clock)


TASK_ORDER: Final = Capability(
    "turn off trio's random scheduling",
    "A durable task whose trio branches depend on their order can diverge on replay, and is then paused.",
    _probe_task_order,
)
TIMER_ORDER: Final = Capability(
    "order trio's timers", "Trio timeouts with equal deadlines expire in an arbitrary order.", _probe_timer_order
)
