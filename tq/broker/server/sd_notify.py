"""What this node tells the service manager that started it, where that asks: ``Type=notify`` and ``WatchdogSec=`` of
systemd, whose sd_notify(3) is one datagram.

READY comes when the listeners are open, not when there is a leader: nodes wait for each other as long as it takes, and
one that were ended for it would never meet them. A sign of life is more than a loop that turns: Raft has taken a turn
since the last one, and the disk has finished what it was writing then. Who sends
none for all of WatchdogSec is started anew.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping

import structlog
import trio

from tq.raft.node import Node

CHECKS_PER_PERIOD = (
    4  # within the time that systemd waits: a disk that is slow once costs one sign of life, not the node
)


class SystemdNotifier:
    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        is_ours = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        usec = environ.get("WATCHDOG_USEC", "") if self._address and is_ours else ""
        self._check_interval_s = int(usec) / 1_000_000 / CHECKS_PER_PERIOD if usec.isdecimal() else 0.0
        self._node: Node | None = None  # before the group is formed, nobody takes turns
        self._turns = self._turns_seen = 0
        self._sync_seen: int | None = None  # how many were done before the one that was going on

    async def run(self) -> None:
        """To be started when the listeners are open."""
        if self._address:
            self._notify("READY=1")
        while self._check_interval_s:
            await trio.sleep(self._check_interval_s)
            if self._has_progressed():
                self._notify("WATCHDOG=1")

    def watch(self, node: Node, before_turn: Callable[[], None]) -> Callable[[], None]:
        """From now on signs of life are this node's. Returns what to call before each of its turns."""
        if not self._check_interval_s:
            return before_turn

        def counted() -> None:
            self._turns += 1
            before_turn()

        self._node = node
        return counted

    def unwatch(self) -> None:
        """Stop watching the node. The process stays healthy while it waits without one."""
        self._node = None

    def _has_progressed(self) -> bool:
        if self._node is None:
            return True
        turns, self._turns_seen = self._turns_seen, self._turns
        sync, self._sync_seen = (
            self._sync_seen,
            self._node.statistics().syncs if self._node.journal.is_syncing else None,
        )
        return turns != self._turns and (sync is None or sync != self._sync_seen)

    def _notify(self, state: str) -> None:
        where = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as out:
                out.setblocking(False)
                out.sendto(state.encode(), where)
        except OSError as error:
            structlog.get_logger("tq.broker").warning(
                "could not notify the service manager", state=state, socket=self._address, error=error.strerror
            )
