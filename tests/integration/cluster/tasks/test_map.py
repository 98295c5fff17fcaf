"""``map`` in real processes, with encryption. The provider's ledger shows what was paid."""

import os
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, until
from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT, eventually, tq
from tests.integration.cluster.tasks.map_job import FIRST_ROUND, FREE, SLOTS, TEXTS
from tests.integration.upgrade import released
from tests.support.example_warnings import check_log
from tq import Client
from tq.devserver.processes import TQ_COMMAND

JOB = [sys.executable, "-m", "map_job"]


class Job:
    def __init__(self, sandbox):
        self.sandbox, self.folder, self.brokers = sandbox, sandbox.folder, ""
        shutil.copy(Path(__file__).with_name("map_job.py"), self.folder)
        (self.folder / "ledger").touch()

    @property
    def paid(self):
        return sorted((self.folder / "ledger").read_text().split())

    def start(self, *command, path=()):
        name = f"job-{len(self.sandbox.processes)}"
        process = self.sandbox.process(name, command, path, {"TQ_BROKERS": self.brokers})
        process.start()
        return process

    def start_held(self, task):
        (self.folder / "hold").touch()
        process = self.start(*JOB, task)
        eventually("all slots are held", lambda: sum(text >= TEXTS[FREE] for text in self.paid) == SLOTS, process, 120)
        return process

    def release_after(self, process, text):
        eventually("the map is waiting", lambda: text in process.log.read_text(), process, WAIT_S)
        (self.folder / "hold").unlink()

    def interrupt(self, task):
        process = self.start_held(task)
        os.killpg(process.pid, signal.SIGINT)  # A terminal signals the whole group.
        self.release_after(process, "Ctrl-C")
        assert process.wait(WAIT_S) == -signal.SIGINT, process.tail()

    def finish(self, task):
        process = self.start(*JOB, task)
        assert process.wait(WAIT_S) == 0, process.tail()
        assert b"secret" not in (self.folder / "results/a.db").read_bytes()
        return process.log.read_text()


@pytest.fixture
def job(sandbox):
    yield Job(sandbox)
    until(lambda: not find_brokers(sandbox.folder / "queue"))


@pytest.mark.parametrize(
    "task",
    ["thread", "amap", *(pytest.param(name, marks=pytest.mark.release) for name in ("coroutine", "gather", "process"))],
)
def test_ctrl_c_repeats_nothing_even_without_the_queue(job, task):
    job.interrupt(task)
    until(lambda: not find_brokers(job.folder / "queue"))
    shutil.rmtree(job.folder / "queue")
    job.finish(task)
    assert job.paid == TEXTS


@pytest.mark.release
def test_sigkill_repeats_only_the_running_calls(job):
    job.start_held("thread").kill()
    (job.folder / "hold").unlink()
    job.finish("thread")
    assert set(job.paid) == set(TEXTS)
    assert len(job.paid) <= len(TEXTS) + SLOTS + FREE  # The last outcomes may not have reached the broker.


@pytest.mark.parametrize(
    ("task", "count"), [("thread", FREE), ("stalled", FIRST_ROUND)], ids=["idle", "slow generator"]
)
def test_copy_of_the_file_alone_catches_up(job, task, count):
    def count_copied():
        try:
            with closing(sqlite3.connect(shutil.copy(job.folder / "results/a.db", job.folder / "copy.db"))) as db:
                return db.execute("SELECT count(result) FROM results").fetchone()[0]
        except FileNotFoundError, sqlite3.DatabaseError:  # The map has not created it yet, or is writing to it.
            return 0

    (job.folder / "hold").touch()
    process = job.start(*JOB, task)
    eventually("the copy has the results", lambda: count_copied() == count, process, 120)
    process.kill()
    assert count_copied() == count


@pytest.mark.release
def test_second_map_waits_for_the_first(job):
    first, second = job.start_held("thread"), job.start(*JOB, "thread")
    job.release_after(second, "results/a.db")
    assert (first.wait(WAIT_S), second.wait(WAIT_S), job.paid) == (0, 0, TEXTS)


def test_retries_log_one_traceback(job):
    assert job.finish("flaky").count("raise ConnectionError") == 1


@pytest.mark.release
@pytest.mark.parametrize("role", ["app", "worker"])
def test_restricted_key_and_a_worker_of_the_previous_release(job, role, tmp_path):
    tq("keys", "new", str(admin := job.folder / "admin.key")).check_returncode()
    broker = job.sandbox.broker({"auth": {"required": "true", "admin_key_file": str(admin)}})
    broker.start_ready()
    job.brokers = f"tq://:{admin.read_text().strip()}@{broker.address}"
    old = released.install(tmp_path, released.PREVIOUS.commit)
    job.start(*TQ_COMMAND, "worker", "map_job", "--concurrency", str(SLOTS), path=[old])
    with Client(job.brokers) as client:
        job.brokers = f"tq://:{client.create_key('job', role, queues=['default']).key}@{broker.address}"
    job.interrupt("thread")
    job.finish("thread")
    assert job.paid == TEXTS


@pytest.mark.release
def test_full_disk_loses_no_result(job):
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("mounting a file system needs root")
    run = shlex.join([*JOB, "thread"])
    (job.folder / "results").mkdir()
    script = f"mount -t tmpfs -o size=600k x results && ! {run} && mount -o remount,size=9m results && {run}"
    process = job.start("unshare", "--mount", "sh", "-c", script)
    assert process.wait(2 * WAIT_S) == 0, process.tail()
    assert ("DiskFull" in process.log.read_text(), job.paid) == (True, TEXTS)


def test_example_of_the_guide(job):
    (_language, source), *_ = blocks(ROOT / "docs/guides/map.md")
    (job.folder / "labelling.py").write_text(source)
    process = job.start(sys.executable, "labelling.py")
    assert (process.wait(WAIT_S), process.last_line()) == (0, "small answers: positive")
    check_log(process.log.read_text())
