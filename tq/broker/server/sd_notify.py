"""Readiness and watchdog notifications for systemd (``Type=notify`` and ``WatchdogSec=``, see sd_notify(3)).

READY is sent when the listeners are open, not when there is a leader. Nodes wait for each other indefinitely, and a
node that systemd killed for waiting would never find its peers.

A watchdog keepalive requires more than a running event loop: Raft must have taken a turn since the previous check, and
any disk sync that was then in progress must have finished. systemd restarts a node that sends no keepalive for
``WatchdogSec``.
"""

import os
import socket
from collections.abc import Callable, Mapping

import structlog
import trio

from tq.raft.node import Node

CHECKS_PER_PERIOD = 4  # With several checks per period, one slow sync costs a keepalive and not a restart.


class SystemdNotifier:
    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        """Read the settings that systemd passes in environment variables. Without them, no notification is sent."""
        self._address = environ.get("NOTIFY_SOCKET", "")
        is_this_process_watched = environ.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        watchdog_period_usec = environ.get("WATCHDOG_USEC", "") if self._address and is_this_process_watched else ""
        # An interval of 0 disables the checks.
        self._check_interval_s = (
            int(watchdog_period_usec) / 1_000_000 / CHECKS_PER_PERIOD if watchdog_period_usec.isdecimal() else 0.0
        )
        self._node: Node | None = None  # None until the cluster is formed.
        # The number of iterations of the Raft node's loop, now and at the last check.
        self._iterations = self._iterations_at_last_check = 0
        self._sync_at_last_check: int | None = None  # Identifies the sync that was in progress at the last check.

    async def run(self) -> None:
        """Tell systemd that the broker is ready, and then send watchdog keepalives until cancelled.

        A keepalive is sent only if the Raft node has made progress, so that systemd notices a hung broker. Start this
        once the listeners are open.
        """
        if self._address:
            self._notify("READY=1")
        while self._check_interval_s:
            await trio.sleep(self._check_interval_s)
            if self._has_progressed():
                self._notify("WATCHDOG=1")

    def watch(self, node: Node, before_turn: Callable[[], None]) -> Callable[[], None]:
        """Make systemd's watchdog keepalives depend on this Raft node's progress.

        ``before_turn`` is the callback that runs before each iteration of the node's loop. Return a wrapper of it that
        also counts the iterations.
        """
        if not self._check_interval_s:
            return before_turn

        def counted() -> None:
            self._iterations += 1
            before_turn()

        self._node = node
        return counted

    def unwatch(self) -> None:
        """Stop watching the node. The process stays healthy while it waits without one."""
        self._node = None

    def _has_progressed(self) -> bool:
        """Return whether the Raft node has taken a turn since the previous check, and is not stuck in one sync."""
        if self._node is None:
            return True
        has_loop_run = self._iterations != self._iterations_at_last_check
        # The number of finished syncs identifies the one that is in progress.
        current_sync = self._node.statistics().syncs if self._node.journal.is_syncing else None
        is_stuck_in_sync = current_sync is not None and current_sync == self._sync_at_last_check
        self._iterations_at_last_check, self._sync_at_last_check = self._iterations, current_sync
        return has_loop_run and not is_stuck_in_sync

    def _notify(self, state: str) -> None:
        """Send a state such as ``READY=1`` to systemd's socket, and log a failure. A leading "@" means an abstract
        socket.
        """
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.setblocking(False)
                sock.sendto(state.encode(), address)
        except OSError as error:
            structlog.get_logger("tq.broker").warning(
                "could not notify the service manager", state=state, socket=self._address, error=error.strerror
            )
