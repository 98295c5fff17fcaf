"""Optimizing, and Debugging."""

from __future__ import annotations

import re
import socket
from pathlib import Path

from tests.integration.celery_guide.conftest import GuideApp
from tests.integration.cluster.processes import eventually, find_free_ports

T = 30
WORKER = None


def test_a_transient_queue(page: GuideApp) -> None:
    worker = page.start_worker("-c", "1")
    assert page.add.apply_async((1, 1), queue="passing").get(timeout=T) == 2
    assert page.add.apply_async((1, 1), delivery_mode="transient").get(timeout=T) == 2
    worker.stop()


def test_one_task_at_a_time(page: GuideApp, tmp_path: Path) -> None:
    """With late acknowledgement nobody holds a task that he cannot run."""
    go = tmp_path / "go"
    busy = page.start_worker("-c", "1")
    held = page.hold.delay(str(go))
    page.wait_for_log(f"[{held.id}] received", busy)
    waits = page.add.delay(1, 1)
    page.start_worker("-c", "1")
    assert waits.get(timeout=T) == 2
    go.touch()
    held.get(timeout=T)
    for worker in page.workers[1:]:
        worker.stop()


def test_a_remote_debugger(page: GuideApp) -> None:
    (port,) = find_free_ports(1)
    worker = page.start_worker("-c", "1", environ={"CELERY_RDB_PORT": str(port)})
    result = page.debugged.delay(2)
    pattern = re.compile(r"telnet 127\.0\.0\.1 (\d+)")
    eventually("it waits for somebody", lambda: bool(pattern.search(worker.log.read_text())), worker)
    found = pattern.search(worker.log.read_text())
    assert found is not None
    with socket.create_connection(("127.0.0.1", int(found[1])), timeout=T) as debugger:
        for line in (b"result = 'hello from rdb'\n", b"continue\n"):
            said = b""
            while not said.endswith(b"(Pdb) "):
                said += debugger.recv(4096)
            debugger.sendall(line)
        assert result.get(timeout=T) == "hello from rdb"
