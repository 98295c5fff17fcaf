"""Ends the subprocesses and pools of a child process whose attempt was interrupted or has crashed.

Each child process leads a process group, which the processes that its handlers start inherit. Unlike the process tree,
the group still contains a process whose parent has exited. A subprocess with its own session or group is detached.
"""

from __future__ import annotations

import os
import signal
from typing import Final

import trio

from tq import portability

TERMINATE_TIMEOUT_S: Final = 1.0
POLL_S: Final = 0.05


def lead_new_group() -> None:
    """Make this process the leader of a process group, unless it already is.

    The new group is in the background, so the kernel would stop all of it as soon as one member used the terminal.
    """
    if os.getpgrp() != os.getpid():
        portability.leave_terminal()
        os.setpgid(0, 0)


def signal_group(leader_pid: int, number: int) -> bool:
    """Send a signal to all processes in a group, and return whether any received it."""
    try:
        os.killpg(leader_pid, number)
    except ProcessLookupError, PermissionError:  # The rest of the group belongs to another user, or is zombies.
        return False
    return True


async def end_group(leader_pid: int) -> None:
    """Terminate the processes in a group, and kill those that are left after a moment or when this is cancelled.

    The pause lets programs clean up. For example, ``multiprocessing`` has a process that removes shared memory.
    """
    is_running = signal_group(leader_pid, signal.SIGTERM)
    try:
        with trio.move_on_after(TERMINATE_TIMEOUT_S):
            while is_running:
                await trio.sleep(POLL_S)
                is_running = signal_group(leader_pid, 0)
    finally:
        if is_running:
            signal_group(leader_pid, signal.SIGKILL)
