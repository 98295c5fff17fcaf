"""The restart policy with real workers: replacements, blocked tasks, subprocesses and failed restarts."""

import os
import signal
from urllib.error import HTTPError
from urllib.request import urlopen

import psutil
import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually
from tests.integration.cluster.workers.restart_rig import WAIT_S, RestartRig, as_pid_1, is_running
from tq import Client
from tq.devserver.ports import find_free_ports

MEMORY_LIMIT = ("--max-memory-mb", "150")
LEAK = str(150 << 20)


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


def test_failed_restart_ends_the_process_after_its_tasks(rig: RestartRig) -> None:
    worker = rig.start(*MEMORY_LIMIT)
    long = rig.begin("hold", "long")
    (rig.sandbox.folder / "broken").touch()
    rig.submit("pid", LEAK)
    rig.wait_for_log("has no replacement")
    rig.finish(long, "long")
    assert worker.wait(WAIT_S) == 1


def test_worker_above_its_memory_limit_is_not_ready_without_a_replacement(rig: RestartRig) -> None:
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    worker = rig.start(*MEMORY_LIMIT, "--no-replacement", "--metrics", address)
    long = rig.begin("hold", "long")
    rig.result(rig.submit("pid", LEAK))
    rig.wait_for_log("has no replacement")
    queued = rig.submit("pid")
    urlopen(f"http://{address}/health/live", timeout=WAIT_S).close()
    with pytest.raises(HTTPError, match="503") as caught:
        urlopen(f"http://{address}/health/ready", timeout=WAIT_S)
    caught.value.close()
    rig.finish(long, "long")
    assert rig.result(queued) == worker.pid
    assert rig.client.get(queued).ended_at > rig.client.get(long).ended_at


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
    worker = rig.start()
    for type_ in ("launch", "launch_in_process"):
        rig.result(rig.submit(type_, type_))
    launched = [*rig.pids("launch"), *rig.pids("launch_in_process")]
    try:
        sweeper_pid = rig.find_sweeper()
        os.kill(worker.pid, signal.SIGTERM)
        rig.wait_for_exit(sweeper_pid)
        assert list(map(is_running, launched)) == [True, True]
    finally:
        for pid in filter(is_running, launched):
            os.kill(pid, signal.SIGKILL)


def test_pid_1_reaps_orphans_and_forwards_signals(rig: RestartRig) -> None:
    worker = rig.start(prefix=as_pid_1())
    assert rig.result(rig.submit("orphan")) == 7
    (init,) = psutil.Process(worker.pid).children()
    init.terminate()
    assert worker.wait(WAIT_S) == 0
