"""Optimizing, and Debugging."""

import re
import socket
from pathlib import Path

from tests.integration.celery_guide.conftest import GuideApp
from tests.integration.cluster.processes import eventually, find_free_ports

TIMEOUT_S = 30
WORKER = None


def test_a_transient_queue(page: GuideApp) -> None:
    worker = page.start_worker("-c", "1")
    assert page.add.apply_async((1, 1), queue="passing").get(timeout=TIMEOUT_S) == 2
    assert page.add.apply_async((1, 1), delivery_mode="transient").get(timeout=TIMEOUT_S) == 2
    worker.stop()


def test_one_task_at_a_time(page: GuideApp, tmp_path: Path) -> None:
    """With late acknowledgement, a worker does not reserve a task that it has no slot for."""
    release_file = tmp_path / "go"
    busy = page.start_worker("-c", "1")
    held = page.hold.delay(str(release_file))
    page.wait_for_log(f"[{held.id}] received", busy)
    queued = page.add.delay(1, 1)
    page.start_worker("-c", "1")
    assert queued.get(timeout=TIMEOUT_S) == 2
    release_file.touch()
    held.get(timeout=TIMEOUT_S)
    for worker in page.workers[1:]:
        worker.stop()


def test_a_remote_debugger(page: GuideApp) -> None:
    (port,) = find_free_ports(1)
    worker = page.start_worker("-c", "1", environ={"CELERY_RDB_PORT": str(port)})
    result = page.debugged.delay(2)
    pattern = re.compile(r"telnet 127\.0\.0\.1 (\d+)")
    eventually("the debugger is listening", lambda: bool(pattern.search(worker.log.read_text())), worker)
    port_match = pattern.search(worker.log.read_text())
    assert port_match is not None
    with socket.create_connection(("127.0.0.1", int(port_match[1])), timeout=TIMEOUT_S) as debugger:
        for line in (b"result = 'hello from rdb'\n", b"continue\n"):
            output = b""
            while not output.endswith(b"(Pdb) "):
                output += debugger.recv(4096)
            debugger.sendall(line)
        assert result.get(timeout=TIMEOUT_S) == "hello from rdb"
