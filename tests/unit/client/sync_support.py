"""Sample tasks, virtual timeouts and thread assertions for tests of the blocking client."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import pytest

from tq import TaskSpec
from tq.client.io import sync_driver
from tq.client.io.sync_driver import SyncDriver
from tq.sim.clock import VirtualClock

ID = bytes(range(16))
TASK: dict[str, Any] = {"id": ID, "type": "echo", "queue": "default", "priority": 150, "state": "pending"}


@contextmanager
def time_out_when(condition: Callable[[], bool], clock: VirtualClock | None = None) -> Iterator[None]:
    """Hold the timeouts of calls in the block until ``condition`` is true, and then let them expire without waiting.

    The client waits on locks, which the kernel times, so a virtual clock is not enough. ``clock`` advances by the time
    that is skipped. A client with a real clock needs a long timeout, because its I/O thread also drops overdue calls.
    """

    class Waiter:
        def __init__(self) -> None:
            self._released = threading.Event()
            self.release = self._released.set

        def acquire(self, timeout: float) -> bool:
            while not condition():
                if self._released.wait(0.001):
                    return True
            if clock is not None:
                clock.advance_ms(round(timeout * 1000))
            return False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sync_driver, "_new_waiter", Waiter)
        yield


def assert_no_client_thread() -> None:
    """Wait for the I/O threads to exit. A thread runs a few more instructions after it signals its end."""
    end_s = time.monotonic() + 10
    while [
        frame for frame in sys._current_frames().values() if _bottom(frame).f_code is SyncDriver._run_io_thread.__code__
    ]:
        assert time.monotonic() < end_s
        time.sleep(0.001)


def _bottom(frame: FrameType) -> FrameType:
    return frame if frame.f_back is None else _bottom(frame.f_back)


def grant(number: int, fence: int = 7) -> list[Any]:
    from tq.client.specs import encode

    return [encode(TaskSpec("echo", b"p"), bytes([number]) * 16), 1, 0, fence, 30_000, None, None]
