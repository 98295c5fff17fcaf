"""The restart policy with real workers: replacements, blocked tasks, subprocesses and failed restarts."""

from __future__ import annotations

import os
import signal
import subprocess
from urllib.request import urlopen

import attrs
import psutil
import pytest

from tests.integration.cluster.processes import ROOT, Broker, Process, Sandbox, eventually
from tq import Client, Retry
from tq.bench.processes import find_free_ports
from tq.worker.lifecycle import sweeper

MODULE = "tests.integration.cluster.workers.restart_handlers"
WAIT_S = 120.0
MEMORY_LIMIT = ("--max-memory-mb", "150")
LEAK = str(150 << 20)


@attrs.define
class RestartRig:
    sandbox: Sandbox
    broker: Broker
    client: Client
    queue: str
    worker: Process = attrs.field(init=False)

    def start(self, *options: str, prefix: tuple[str, ...] = (), **environ: str) -> Process:
        options = ("--queues", self.queue, "--name", "restarting", "--drain", "1s", *options)
        self.worker = self.sandbox.worker(self.broker, MODULE, *options, path=[ROOT], environ=environ)
        self.worker.argv[:0] = prefix
        self.worker.start()
        return self.worker

    def submit(self, type_: str, payload: str = "", **options: float) -> str:
        return self.client.submit(type_, payload.encode(), queue=self.queue, retry=Retry(max_attempts=1), **options).id

    def begin(self, type_: str, name: str, **options: float) -> str:
        id = self.submit(type_, name, **options)
        eventually(f"{name} has started", lambda: bool(self.pids(name)), self.worker, WAIT_S)
        return id

    def pids(self, name: str) -> list[int]:
        path = self.sandbox.folder / f"{name}.started"
        return list(map(int, path.read_text().split())) if path.exists() else []

    def result(self, id: str) -> int:
        info = self.client.wait(id, WAIT_S)
        assert (info.state, info.attempt, info.crashes) == ("completed", 1, 0)
        return int(info.result or 0)

    def finish(self, id: str, name: str) -> None:
        """Let a task finish, and check that it ran only once."""
        (self.sandbox.folder / f"{name}.released").touch()
        self.result(id)
        assert len(self.pids(name)) == 1

    def leak_lock(self) -> None:
        id = self.begin("lock", "lock")
        self.client.cancel(id)
        self.client.wait(id, WAIT_S)

    def wait_for_log(self, event: str, count: int = 1) -> None:
        eventually(event, lambda: self.worker.log.read_text().count(event) >= count, self.worker, WAIT_S)

    def wait_for_exit(self, *pids: int) -> None:
        eventually("the processes have exited", lambda: not any(map(is_running, pids)), self.broker, WAIT_S / 2)


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.fixture(scope="module")
def shared_broker(shared_sandbox: Sandbox) -> Broker:
    """A broker whose leases outlast a large allocation on a busy machine."""
    broker = shared_sandbox.broker(
        {"leases": {"lease_ms": 9_000, "heartbeat_ms": 1_000}, "limits": {"disk_free_min_bytes": 0}}
    )
    broker.start_ready()
    return broker


@pytest.fixture
def rig(sandbox: Sandbox, shared_broker: Broker, client: Client) -> RestartRig:
    return RestartRig(sandbox, shared_broker, client, sandbox.folder.name)


def test_replacements_use_the_free_slots_until_the_original_has_restarted(rig: RestartRig) -> None:
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    worker = rig.start(*MEMORY_LIMIT, "--concurrency", "2", "--metrics", address)
    first, pids = rig.begin("hold", "first"), []
    for count in (1, 2):
        pids.append(rig.result(rig.submit("pid", LEAK)))
        rig.wait_for_log("replacement process started", count)
    second = rig.begin("hold", "second")
    assert len({*pids, *rig.pids("second")}) == 3
    with urlopen(f"http://{address}/metrics", timeout=WAIT_S) as response:
        (memory,) = [line for line in response if line.startswith(b"process_resident_memory_bytes")]
    assert float(memory.split()[1]) < int(LEAK), "the replacement serves the metrics"
    queued = rig.submit("pid")
    rig.finish(first, "first")
    rig.result(queued)
    assert rig.client.get(queued).ended_at >= rig.client.get(first).ended_at, "both slots were in use"
    rig.wait_for_log("the original process has restarted")
    assert rig.result(rig.submit("pid")) == worker.pid
    rig.finish(second, "second")
    rig.wait_for_exit(*rig.pids("second"))
    assert worker.stop() == 0


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)])
def test_replacement_ends_with_the_original(rig: RestartRig, number: int, code: int) -> None:
    worker = rig.start("--max-tasks", "1")
    rig.begin("hold", "first")
    rig.result(rig.submit("pid"))
    second = rig.begin("hold", "second")
    os.kill(worker.pid, number)
    assert worker.wait(WAIT_S) == code
    rig.wait_for_exit(*rig.pids("second"))
    eventually("the task is released", lambda: rig.client.get(second).state == "pending", rig.broker)
    assert rig.client.get(second).crashes == 0


def test_failed_restart_ends_the_process(rig: RestartRig) -> None:
    worker = rig.start(*MEMORY_LIMIT)
    rig.begin("hold", "long")
    (rig.sandbox.folder / "broken").touch()
    rig.submit("pid", LEAK)
    assert worker.wait(WAIT_S) == 1


def test_forced_restart_without_its_directory_ends_the_process(rig: RestartRig) -> None:
    directory = rig.sandbox.folder / "release"
    directory.mkdir()
    worker = rig.start("--max-blocked", "2s", prefix=("sh", "-c", 'cd release && exec "$@"', "sh"))
    rig.result(rig.submit("pid"))
    directory.rename(directory.with_name("removed"))
    rig.submit("block", "block")
    assert worker.wait(WAIT_S) == 1


def test_wrongly_suspected_task_runs_once(rig: RestartRig) -> None:
    worker = rig.start()
    rig.leak_lock()
    healthy = rig.begin("delegate", "healthy")
    rig.wait_for_log("replacement process started")
    assert rig.result(rig.submit("pid")) != worker.pid
    rig.finish(healthy, "healthy")


@pytest.mark.parametrize(("lock_timeout", "environ"), [("600", {"BLOCKED_MS_MAX": "1000"}), ("5", {})])
def test_blocked_task_is_returned_alongside_a_long_task(
    rig: RestartRig, lock_timeout: str, environ: dict[str, str]
) -> None:
    rig.start(**environ)
    long = rig.begin("hold", "long")
    rig.leak_lock()
    rig.result(rig.submit("needs_lock", lock_timeout))
    rig.finish(long, "long")


@pytest.mark.parametrize("type_", ["block", "block_asyncio"])
def test_task_with_a_timeout_may_block_its_loop_until_it_delays_another(rig: RestartRig, type_: str) -> None:
    rig.start("--max-blocked", "2s")
    blocker = rig.begin(type_, "blocker", timeout=600)

    def is_reported() -> bool:
        return any(rig.queue in each.queues and each.stats.get("blocked_ms") for each in rig.client.workers())

    eventually("heartbeats report the loop", is_reported, rig.worker, WAIT_S)
    assert rig.client.get(blocker).state == "running"
    (rig.sandbox.folder / "other.released").touch()
    assert rig.client.wait(rig.submit(type_, "other"), WAIT_S).state == "completed"
    assert rig.client.get(blocker).error[0] == "WorkerRestarted"


@pytest.mark.parametrize("ending", ["kill", "kill under a shell", "kill group", "restart"])
def test_only_detached_subprocesses_outlive_the_worker(rig: RestartRig, ending: str) -> None:
    shell = ("sh", "-c", '"$@"; sleep 120; true', "sh") if ending == "kill under a shell" else ()
    worker = rig.start("--max-blocked", "2s", prefix=shell)
    pid = rig.result(rig.submit("pid"))
    for type_, name in (("spawn", "thread"), ("spawn_in_process", "process"), ("spawn", "detached")):
        rig.begin(type_, name)
    (detached,) = rig.pids("detached")
    try:
        if ending == "restart":
            rig.submit("block", "block")
        else:
            os.kill(-pid if ending == "kill group" else pid, signal.SIGKILL)
        rig.wait_for_exit(*rig.pids("thread"), *rig.pids("process"))
        assert is_running(detached)
        assert not shell or worker.alive
    finally:
        os.kill(detached, signal.SIGKILL)


def test_subprocesses_of_completed_tasks_survive_a_graceful_shutdown(rig: RestartRig) -> None:
    worker = rig.start(RESTART_RIG=rig.queue)
    for type_ in ("launch", "launch_in_process"):
        rig.result(rig.submit(type_, type_))
    launched = [*rig.pids("launch"), *rig.pids("launch_in_process")]
    try:
        (sweeper_pid,) = [
            process.pid
            for process in psutil.process_iter(["cmdline"])
            if sweeper.__file__ in (process.info["cmdline"] or ())
            and (process.as_dict(["environ"])["environ"] or {}).get("RESTART_RIG") == rig.queue
        ]
        os.kill(worker.pid, signal.SIGTERM)
        rig.wait_for_exit(sweeper_pid)
        assert list(map(is_running, launched)) == [True, True]
    finally:
        for pid in filter(is_running, launched):
            os.kill(pid, signal.SIGKILL)


def test_pid_1_reaps_orphans_and_forwards_signals(rig: RestartRig) -> None:
    unshare = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")
    if subprocess.run(["env", *unshare, "true"], check=False).returncode:
        pytest.skip("this user cannot create a PID namespace")
    worker = rig.start(prefix=unshare)
    assert rig.result(rig.submit("orphan")) == 7
    (init,) = psutil.Process(worker.pid).children()
    init.terminate()
    assert worker.wait(WAIT_S) == 0
