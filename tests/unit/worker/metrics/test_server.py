"""The metrics server's connections, and the directory that it maintains."""

import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, create_health
from tq import portability
from tq.protocol import messages as m
from tq.worker.attempts.tracker import STOP_GRACE_MS
from tq.worker.metrics import server as server_module
from tq.worker.metrics.directory import MetricsDirectory
from tq.worker.metrics.server import CONNECTIONS_MAX, MetricsServer


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MetricsDirectory]:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    directory = MetricsDirectory()
    yield directory
    directory.delete()


def test_idle_connections_do_not_keep_a_scraper_out(
    directory: MetricsDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "EVICTION_WAIT_S", 60)
    with ExitStack() as stack:
        server = MetricsServer(stack.enter_context(socket.create_server(("127.0.0.1", 0))), directory)
        stack.callback(server.stop)
        server.start(create_health(CoreRig(4)))
        for _ in range(CONNECTIONS_MAX + 2):
            stack.enter_context(closing(socket.create_connection(server.socket.getsockname())))
        with urlopen(f"http://{server.address}/metrics?name[]=tq_worker_slots", timeout=60) as response:
            assert response.read().endswith(b"\ntq_worker_slots 4.0\n")


def test_health_checks_follow_the_state_of_the_worker(directory: MetricsDirectory) -> None:
    def get(path: str) -> tuple[int, str]:
        try:
            response = urlopen(f"http://{server.address}{path}", timeout=60)
        except HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    def statuses() -> tuple[int, int]:
        return get("/health/live")[0], get("/health/ready?from=probe")[0]

    rig = CoreRig(1)
    health = create_health(rig)
    with ExitStack() as stack:
        server = MetricsServer(stack.enter_context(socket.create_server(("127.0.0.1", 0))), directory)
        stack.callback(server.stop)
        server.start(health)
        assert statuses() == (200, 503)
        (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, timeout_ms=100))
        assert statuses() == (200, 200)
        assert get("/health/other")[0] == 404
        assert all("tq_worker_ready 1.0" in get(path)[1] for path in ("/", "/metrics", "/healthz"))

        rig.core.on_heartbeats_unavailable()
        assert statuses() == (200, 503)
        rig.core.on_heartbeat_reply(rig.core.session, m.HeartbeatReply(1, [], [], False))
        assert statuses() == (200, 200)

        rig.advance(100 + STOP_GRACE_MS)
        assert statuses() == (200, 503), "the only slot is stuck"
        rig.core.on_finished(attempt, (0, ["", b""]))

        for _ in range(6):
            rig.clock.advance_ms(1_000)
            health.watchdog.poll()
        assert statuses() == (503, 503)
        assert 'tq_worker_loop_blocked_seconds{loop="trio"} 5.0' in get("/metrics")[1]
        health.watchdog.loops[0].pong()
        health.watchdog.poll()
        assert statuses() == (200, 200)

        rig.core.drain()
        assert statuses() == (200, 503)


def test_deleted_directory_is_restored_and_locked(directory: MetricsDirectory) -> None:
    shutil.rmtree(directory.path)
    directory.restore()
    descriptor = os.open(directory.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        portability.lock_exclusively(descriptor)
    os.close(descriptor)
