"""Scripts that use embedded mode: their output, their exit, and their child processes."""

import subprocess
import sys

import pytest

from tests.integration.cluster.embedded.queues import GUIDE_FILES, WAIT_S, find_brokers, run_script, until
from tests.integration.cluster.processes import eventually
from tq.worker.lifecycle.sweeper import is_running


def test_script_is_quiet_and_leaves_no_process(tmp_path):
    done = run_script(tmp_path, GUIDE_FILES["tasks.py"])
    assert (done.returncode, done.stdout) == (0, "small cat.png\n")
    assert [line for line in done.stderr.splitlines() if "tmpfs" not in line] == []
    assert not find_brokers(tmp_path / "queue")


EXITING_SCRIPT = """
import asyncio, os, threading, time
from concurrent.futures import ThreadPoolExecutor
from jobs import app
from tq import current, resource

@app.task(executor="process")
def child() -> int:
    return os.getppid()

@app.task
async def hangs(began=resource()) -> None:
    await asyncio.to_thread(lambda: (began.wait(), threading.Event().wait()))

@app.task
def drains(began=resource()) -> None:
    began.wait()
    while not current().draining:
        time.sleep(0.01)
    ThreadPoolExecutor().submit(print, "drained").result()

if __name__ == "__main__":
    began = threading.Barrier(3)
    for _ in range(2):
        app.embedded("queue", resources={"began": began}, drain=2).start()
    assert child.submit().result() == os.getpid()
    hangs.submit(), drains.submit(), began.wait()
"""


def test_exit_drains_with_working_pools_and_does_not_wait_for_a_hung_thread(tmp_path):
    (tmp_path / "jobs.py").write_text("import tq\napp = tq.App()")
    done = run_script(tmp_path, EXITING_SCRIPT)
    assert (done.returncode, done.stdout) == (0, "drained\n"), done.stderr
    assert not find_brokers(tmp_path / "queue")


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "subject"),
    [
        (EXITING_SCRIPT.replace('__name__ == "__main__"', "True"), "__main__"),
        (f"from gevent import monkey; monkey.patch_all(){EXITING_SCRIPT}", "gevent"),
    ],
    ids=["unguarded", "gevent"],
)
def test_unsuitable_script_is_rejected(tmp_path, script, subject):
    (tmp_path / "jobs.py").write_text("import tq\napp = tq.App()")
    assert subject in run_script(tmp_path, script).stderr.rpartition("ConfigError: ")[2].splitlines()[0]
    assert not find_brokers(tmp_path / "queue")


CHILD_SCRIPT = """
import os, subprocess, tq
app = tq.App()

@app.task(executor="process")
def convert() -> None:
    subprocess.run(["sh", "-c", "echo $$ > draft; mv draft pid; exec sleep 300"])

if __name__ == "__main__":
    with app.embedded("queue"):
        convert.submit().result()
elif not os.path.exists("fixed"):
    import missing_library
"""


@pytest.mark.release
def test_child_process_reports_its_import_error_and_its_programs_end_with_the_host(sandbox):
    (sandbox.folder / "script.py").write_text(CHILD_SCRIPT)
    host = sandbox.process("host", [sys.executable, "script.py"])
    host.start()
    eventually("the error is logged", lambda: "missing_library" in host.tail(), host, WAIT_S)
    (sandbox.folder / "fixed").touch()
    eventually("the program runs", (sandbox.folder / "pid").exists, host, WAIT_S)
    host.kill()
    until(lambda: not is_running(int((sandbox.folder / "pid").read_text())))


@pytest.mark.release
@pytest.mark.parametrize("arguments", ["tool", "shop/job.py", "-m shop"])
def test_script_that_a_child_process_cannot_import_is_rejected(tmp_path, arguments):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    for name in ("tool", "shop/job.py", "shop/__main__.py"):
        (tmp_path / name).write_text(CHILD_SCRIPT)
    directory, _, arguments = arguments.rpartition("/")
    command, cwd = [sys.executable, *arguments.split()], tmp_path / directory
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert str(tmp_path) in done.stderr.partition("ConfigError: ")[2]


POOL_SCRIPT = """
import multiprocessing, os, tq
app, other = tq.App(), tq.App()
double = app.task(name="double")(lambda number: 2 * number)

def submit(address):
    assert app.client.known_addresses == [(address, 0)] != other.client.known_addresses
    return double.submit(2).result()

if __name__ == "__main__":
    before = dict(os.environ)
    with app.embedded("queue"), multiprocessing.get_context("METHOD").Pool(1) as pool:
        print(pool.apply(submit, [app.brokers]))
        assert os.environ == before
"""


@pytest.mark.parametrize("method", ["spawn", pytest.param("forkserver", marks=pytest.mark.release)])
def test_process_pool_inherits_the_queue_of_only_the_embedded_app(tmp_path, method):
    done = run_script(tmp_path, POOL_SCRIPT.replace("METHOD", method))
    assert (done.returncode, done.stdout) == (0, "4\n"), done.stderr
