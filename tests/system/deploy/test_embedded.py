"""An embedded application as PID 1 of a container with 512 MB of memory and a 500 MB volume."""

import os

import pytest

from tests.system.deploy.containers import Podman, eventually, run, skip_reason

pytestmark = [pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())), pytest.mark.timeout(1_800)]

NAME, IMAGE_USER = "tq-embedded", 7379
PROGRAM = """
import threading, time
from tq import App, current

app = App()

@app.task
def measure(page: str) -> int:
    return len(page)

@app.task
def drains() -> None:
    print("began")
    while not current().draining:
        time.sleep(0.1)

with app.embedded("/data"):
    assert all(handle.result() == 50_000 for handle in [measure.submit("x" * 50_000) for _ in range(500)])
    task = app.client.get(drains.options(idempotency_key="once").submit().id)
    print(f"state={task.state} crashes={task.crashes}")
    threading.Event().wait()
"""


@pytest.fixture
def volume(tmp_path):
    image, directory = tmp_path / "volume.img", tmp_path / "volume"
    directory.mkdir()
    run(["mkfs.ext4", "-q", str(image), f"{500_000_000 // 1024}k"], dict(os.environ))
    run(["mount", "-o", "loop", str(image), str(directory)], dict(os.environ))
    os.chown(directory, IMAGE_USER, IMAGE_USER)
    yield directory
    run(["umount", "--lazy", str(directory)], dict(os.environ))


def test_small_container_runs_tasks_and_stops_without_repeating_them(volume):
    with Podman() as podman:

        def logs() -> str:
            return podman("logs", NAME)

        limits = ["--memory=512000000", "--network=none", "--read-only", f"--volume={volume}:/data"]
        podman.start(NAME, *limits, "--no-healthcheck", "--entrypoint=python3", podman.tq(), "-uc", PROGRAM)
        eventually("the last task runs", lambda: "began" in logs(), logs, 300)
        podman("stop", "--time=60", NAME)
        assert podman("inspect", "--format={{.State.ExitCode}} {{.State.OOMKilled}}", NAME).split() == ["143", "false"]
        podman("start", NAME)
        eventually("the task has stayed completed", lambda: "state=completed crashes=0" in logs(), logs, 300)
        assert logs().count("began") == 1
