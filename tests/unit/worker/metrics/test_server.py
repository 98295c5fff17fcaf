"""The metrics server's connections, and the directory that it maintains."""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.unit.worker.rig import CoreRig
from tq import portability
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
        server.start(CoreRig(4).core, 4)
        for _ in range(CONNECTIONS_MAX + 2):
            stack.enter_context(closing(socket.create_connection(server.socket.getsockname())))
        with urlopen(f"http://{server.address}/metrics?name[]=tq_worker_slots", timeout=60) as response:
            assert response.read().endswith(b"\ntq_worker_slots 4.0\n")


def test_deleted_directory_is_restored_and_locked(directory: MetricsDirectory) -> None:
    shutil.rmtree(directory.path)
    directory.restore()
    descriptor = os.open(directory.path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        portability.lock_exclusively(descriptor)
    os.close(descriptor)
