"""Inspects the stacks of other threads, to find and report those that are blocked."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Iterable
from typing import Final

from tq.runtime.frames import thread_frames

STACKS_MAX: Final = 20
FRAMES_MAX: Final = 30  # The innermost frames of each stack.


def format_stacks(thread_ids: Iterable[int]) -> str:
    """Return the current stacks of these threads as text. Threads that have exited are left out."""
    frames = thread_frames()
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return "\n".join(
        f"Thread {names.get(id, id)} (most recent call last):\n{''.join(traceback.format_stack(frames[id], FRAMES_MAX))}"
        for id in [id for id in thread_ids if id in frames][:STACKS_MAX]
    ).rstrip()
