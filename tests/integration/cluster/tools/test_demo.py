"""``make demo`` with fewer files: its output, and its cleanup."""

import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import psutil
import pytest

from cluster.demo import ROOT, Demo, DemoFailed
from cluster.demo_tasks import Counts, app, count, total
from tests.integration.cluster.processes import Sandbox
from tq import group
from tq.testing import inline

DEMO = [sys.executable, "-m", "cluster.demo", "--files", "200"]


def test_demo_survives_its_kills_and_prints_correct_totals() -> None:
    """Run the demo on a terminal, where it keeps serving the web UI until Ctrl-C."""
    master, terminal = os.openpty()
    demo = subprocess.Popen(DEMO, cwd=ROOT, stdout=terminal, stderr=subprocess.STDOUT)
    os.close(terminal)
    with open(master, encoding="utf-8", newline="") as screen:
        output = ""
        try:
            while "Press Ctrl-C" not in output:
                output += screen.readline().replace("\r\n", "\n")
        except OSError:  # A terminal signals the end of its output with an error.
            raise AssertionError(output) from None
        address = re.search(r"still running at (.*)\n", output)
        assert address is not None, output
        with urllib.request.urlopen(address[1], timeout=30) as page:
            assert b"<h1>" in page.read()
        demo.send_signal(signal.SIGINT)
        assert demo.wait(30) == 0
    leader = re.search(r"kill -9 \d+: (n\d), the leader", output)
    assert leader is not None, output
    assert re.search(rf"new leader is (?!{leader[1]})n\d", output), output
    assert re.search(r"\d tasks completed, \d+ running, \d+ pending", output), output
    completed = [int(count) for count in re.findall(r"(\d+) tasks completed", output)]
    assert completed == sorted(completed), output
    assert completed[-1] <= 200, output
    assert "No such file or directory" in output
    sums = re.findall(r"  (201 files, .* words)\n", output)
    assert len(sums) == 2, output
    assert sums[0] == sums[1]


def test_ctrl_c_ends_child_processes_and_removes_the_directory(tmp_path: Path) -> None:
    deployment = {"TQ_NODE__DATA_DIR": str(tmp_path / "real"), "TQ_CA_FILE": "real.pem"}  # The demo ignores these.
    environ = {**os.environ, **deployment, "TMPDIR": str(tmp_path)}
    demo = subprocess.Popen(DEMO, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environ)
    try:
        assert demo.stdout is not None
        demo.stdout.readline()
        children = psutil.Process(demo.pid).children(recursive=True)
        assert len(children) >= 5
        demo.send_signal(signal.SIGINT)
        _, errors = demo.communicate(timeout=30)
    finally:
        demo.kill()
    assert demo.returncode == 130, errors
    _, alive = psutil.wait_procs(children, timeout=10)
    assert not alive
    assert not list(tmp_path.iterdir())


def test_demo_fails_immediately_if_a_worker_exits(sandbox: Sandbox) -> None:
    with pytest.raises(DemoFailed, match=r"worker-\d exited unexpectedly"):
        Demo(sandbox, "tests.integration.cluster.no_such_module").run([ROOT / "README.md"])


def test_counts_are_summed_up(tmp_path: Path) -> None:
    (tmp_path / "a.py").write_text("x = 1\n")
    (tmp_path / "b.py").write_text("import os\n\nprint(os.sep)\n")
    with inline(app):
        work = group(count.task(str(path)) for path in sorted(tmp_path.iterdir())).then(total).submit()
        assert work.steps[0].result() == [Counts(1, 1, 3), Counts(1, 3, 3)]
        assert work.result() == Counts(2, 4, 6)
