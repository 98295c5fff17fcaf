"""Sample tasks and thread assertions for tests of the blocking client."""

from __future__ import annotations

import sys
import time
from types import FrameType
from typing import Any

from tq import TaskSpec
from tq.client.io.sync_driver import SyncDriver

ID = bytes(range(16))
TASK: dict[str, Any] = {"id": ID, "type": "echo", "queue": "default", "priority": 150, "state": "pending"}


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
