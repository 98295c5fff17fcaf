"""Tests for systemd notifications, with a datagram socket as systemd and a virtual clock."""

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from tq.broker.server.sd_notify import SystemdNotifier

WATCHDOG_S = 60


class Journal:
    is_syncing = False


class Node:
    """The parts of a Raft node that the notifier reads."""

    def __init__(self) -> None:
        self.journal = Journal()
        self.syncs = 0

    def statistics(self):
        return self


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[socket.socket, dict[str, str]]]:
    address = str(tmp_path / "notify") if request.param == "path" else f"@tq-test-{tmp_path}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as received:
        received.bind("\0" + address[1:] if address.startswith("@") else address)
        received.setblocking(False)
        yield received, {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": str(WATCHDOG_S * 1_000_000)}


def reported(received: socket.socket) -> list[str]:
    actual = []
    while True:
        try:
            actual.append(received.recv(4_096).decode())
        except BlockingIOError:
            return actual


async def test_ready_and_keepalives_are_sent_before_the_cluster_forms(manager, autojump_clock):
    received, environ = manager
    with trio.move_on_after(WATCHDOG_S + 1):
        await SystemdNotifier(environ).run()
    assert reported(received) == ["READY=1", *["WATCHDOG=1"] * 4]


async def count_keepalives(
    supervisor: SystemdNotifier, received: socket.socket, seconds: float = WATCHDOG_S * 2
) -> int:
    """Return the number of keepalives within this time."""
    with trio.move_on_after(seconds):
        await supervisor.run()
    return reported(received).count("WATCHDOG=1")


async def test_node_without_turns_sends_no_keepalive(manager, autojump_clock, nursery):
    received, environ = manager
    supervisor, turns = SystemdNotifier(environ), []
    before_turn = supervisor.watch(Node(), lambda: turns.append(1))
    assert await count_keepalives(supervisor, received) == 0

    async def drive():
        while True:
            before_turn()
            await trio.sleep(0.5)

    nursery.start_soon(drive)
    assert await count_keepalives(supervisor, received) >= 7
    assert turns
    nursery.cancel_scope.cancel()


async def test_stuck_sync_stops_keepalives_but_slow_syncs_do_not(manager, autojump_clock, nursery):
    received, environ = manager
    supervisor, node = SystemdNotifier(environ), Node()
    before_turn = supervisor.watch(node, lambda: None)
    node.journal.is_syncing = True
    ends = True

    async def drive():
        while True:
            before_turn()
            node.syncs += ends
            await trio.sleep(WATCHDOG_S / 5)

    nursery.start_soon(drive)
    assert await count_keepalives(supervisor, received) >= 7
    ends = False
    await count_keepalives(supervisor, received, WATCHDOG_S / 2)
    assert await count_keepalives(supervisor, received) == 0
    nursery.cancel_scope.cancel()


async def test_nothing_is_sent_without_a_notify_socket():
    supervisor = SystemdNotifier({})
    before_turn = print
    assert supervisor.watch(Node(), before_turn) is before_turn
    await supervisor.run()


async def test_watchdog_of_another_process_is_ignored(manager):
    received, environ = manager
    await SystemdNotifier({**environ, "WATCHDOG_PID": str(os.getppid())}).run()
    assert reported(received) == ["READY=1"]


async def test_missing_service_manager_is_only_logged(tmp_path):
    with capture_logs() as logs:
        await SystemdNotifier({"NOTIFY_SOCKET": str(tmp_path / "gone")}).run()
    assert [line["event"] for line in logs] == ["could not notify the service manager"]
