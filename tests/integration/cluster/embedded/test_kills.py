"""Hosts and brokers that are killed. Leases last for minutes, so a task resumes only if its worker is provably gone."""

import random
import signal
import sys
from contextlib import suppress

import psutil
import pytest

from tests.integration.cluster.embedded import churning_host, held_tasks
from tests.integration.cluster.embedded.held_tasks import app, echo, thumbnail
from tests.integration.cluster.embedded.queues import WAIT_S, find_brokers, run_script, until
from tests.integration.cluster.processes import ROOT, eventually
from tests.support.embedded_host import create_worker

ACTIONS = ("leave", "terminate", "kill", "kill the broker", "kill everything")


@pytest.fixture(autouse=True)
def long_leases(monkeypatch):
    monkeypatch.setenv("TQ_LEASES__LEASE_MS", "600000")
    monkeypatch.setenv("TQ_LEASES__SESSION_MS", "600000")


def kill_brokers(directory) -> None:
    for broker in find_brokers(directory):
        with suppress(psutil.NoSuchProcess):
            broker.kill()


@pytest.mark.parametrize(("ending", "crashes"), [("kill", 1), ("kill while draining", 0), ("terminate", 0)])
def test_task_of_an_exited_host_returns_without_waiting_for_its_lease(sandbox, ending, crashes):
    directory = sandbox.folder / "queue"
    host = create_worker(sandbox, "blocking", f"embedded:{directory}", held_tasks.__name__)
    host.start()
    with app.embedded(directory, concurrency=0):
        id = thumbnail.submit("a").id
        eventually("the task runs", (sandbox.folder / "a.held").exists, host, WAIT_S)
        if ending != "kill":
            host.terminate()
            until(lambda: next((directory / "workers").iterdir()).stat().st_size)
        if ending == "terminate":
            (sandbox.folder / "a.go").touch()
            assert host.wait(WAIT_S) == -signal.SIGTERM
        else:
            kill_brokers(directory)
            host.kill()
        until(lambda: app.client.get(id).state == ("completed" if ending == "terminate" else "pending"))
        assert app.client.get(id).crashes == crashes
        until(lambda: not list((directory / "workers").iterdir()))


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 3, marks=pytest.mark.release)])
def test_no_task_is_lost_while_hosts_join_leave_and_die(sandbox, seed, rounds):
    folder, generator = sandbox.folder, random.Random(seed)
    directory, acknowledged = folder / "queue", folder / "acknowledged"
    acknowledged.touch()
    hosts = [sandbox.process(name, [sys.executable, "-m", churning_host.__name__, name], [ROOT]) for name in "abc"]

    def has_store(broker) -> bool:
        with suppress(psutil.Error):
            return any(file.path.endswith("data.mdb") for file in broker.open_files())
        return False

    def count_acknowledged() -> int:
        # The second check rules out a broker that exited while the list was being read.
        assert sum(map(has_store, list(filter(has_store, find_brokers(directory))))) <= 1
        assert all(host.alive for host in hosts)
        return len(acknowledged.read_text().split())

    for action in generator.sample(ACTIONS * rounds, len(ACTIONS) * rounds):
        for host in hosts:
            if not host.alive:
                host.start()
        wanted = count_acknowledged() + generator.randint(5, 40)
        until(lambda wanted=wanted: count_acknowledged() >= wanted)
        host = generator.choice(hosts)
        if action == "leave":
            (folder / f"{host.name}.leave").touch()
            assert host.wait(WAIT_S) == 0
            (folder / f"{host.name}.leave").unlink()
        elif action == "terminate":
            host.stop(WAIT_S)
        for victim in {"kill": [host], "kill everything": hosts}.get(action, ()):
            victim.kill()
        if action in ("kill the broker", "kill everything"):
            kill_brokers(directory)
    for host in hosts:
        host.kill()
    until(lambda: not find_brokers(directory))
    with app.embedded(directory):
        assert {echo.handle(id).result(timeout=WAIT_S) for id in acknowledged.read_text().split()} == {7}
    assert not [each for each in psutil.process_iter(["cwd"]) if (each.info["cwd"] or "").startswith(str(folder))]


def test_task_that_kills_its_host_is_logged_by_the_next_run(tmp_path):
    script = """
import os, tq
app = tq.App()

@app.task
def resize() -> None:
    os._exit(9)

with app.embedded("queue", concurrency=0):
    handle = resize.options(unique="photo").submit()
    print(handle.id, flush=True)
with app.embedded("queue"):
    handle.result()
"""
    runs = [run_script(tmp_path, script) for _ in range(2)]
    assert [(run.returncode, run.stdout.strip() in run.stderr) for run in runs] == [(9, False), (9, True)]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has an OOM score")
def test_oom_killer_prefers_a_tasks_process_to_the_host(tmp_path):
    script = """
import pathlib, tq
app = tq.App()

@app.task(executor="process")
def read_score() -> int:
    return int(pathlib.Path("/proc/self/oom_score_adj").read_text())

if __name__ == "__main__":
    before = read_score()
    with app.embedded("queue"):
        print(read_score.submit().result(), read_score() - before)
"""
    assert run_script(tmp_path, script).stdout.split() == ["1000", "0"]
