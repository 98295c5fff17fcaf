"""How a real worker's processes start and end: launchers, cleanup during a shutdown, and crashes."""

import os
import signal

import pytest

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually
from tests.integration.cluster.workers.restart_rig import WAIT_S, RestartRig, as_pid_1, is_running
from tq import Client

MODULE = "tests.integration.cluster.workers.process_handlers"
AGENT = f"import os, sys; sys.is_instrumented = True; os.environ['PYTHONPATH'] = {str(ROOT)!r}"


@pytest.fixture(scope="module")
def shared_broker(shared_sandbox: Sandbox) -> Broker:
    leases = {"lease_ms": 4_500, "heartbeat_ms": 500, "crashes_max": 1}
    broker = shared_sandbox.broker({"leases": leases, "limits": {"disk_free_min_bytes": 0}})
    broker.start_ready()
    return broker


@pytest.fixture
def rig(sandbox: Sandbox, shared_broker: Broker, client: Client) -> RestartRig:
    return RestartRig(sandbox, shared_broker, client, sandbox.folder.name, MODULE)


@pytest.mark.parametrize(("handler", "drain"), [("hand_over", "10m"), ("clean_up", "0s")])
def test_task_resumes_from_a_checkpoint_saved_during_the_shutdown(rig: RestartRig, handler: str, drain: str) -> None:
    worker = rig.start("--drain", drain, SLOW_CLEANUP="1")
    ids = [rig.begin(f"{handler}.{executor}", executor) for executor in ("thread", "process", "async", "asyncio")]
    assert worker.stop() == 0
    rig.start()
    assert list(map(rig.result, ids)) == [7] * 4


def test_shutdown_ends_only_the_subprocesses_of_returned_tasks(rig: RestartRig) -> None:
    worker = rig.start("--drain", "0s")
    rig.result(rig.submit("start_server"))
    ids = [rig.begin(f"run_stubborn.{executor}", executor) for executor in ("thread", "process")]
    rig.begin("spawn", "detached")
    eventually("the server has a child", lambda: bool(rig.pids("server")), worker, WAIT_S)
    survivors, sweeper_pid = [*rig.pids("server"), *rig.pids("detached")], rig.find_sweeper()
    try:
        os.kill(sweeper_pid, signal.SIGSTOP)  # It acts only after the tasks have been returned, which is too late.
        try:
            os.kill(worker.pid, signal.SIGTERM)
            rig.wait_for_exit(worker.pid, *rig.pids("thread"), *rig.pids("process"))
        finally:
            os.kill(sweeper_pid, signal.SIGCONT)
        rig.wait_for_exit(sweeper_pid)
        assert list(map(is_running, survivors)) == [True] * 3
        assert {(info.state, info.attempt, info.crashes) for info in map(rig.client.get, ids)} == {("pending", 0, 0)}
    finally:
        for pid in filter(is_running, survivors):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("executor", ["thread", "process"], ids=["reused thread", "idle thread"])
def test_program_of_a_finished_task_survives_an_older_returned_task(rig: RestartRig, executor: str) -> None:
    worker = rig.start("--drain", "0s")
    rig.begin("hold", "older")
    rig.result(rig.submit("start_server"))
    rig.begin(f"run_stubborn.{executor}", "thread")
    eventually("the server has a child", lambda: bool(rig.pids("server")), worker, WAIT_S)
    sweeper_pid = rig.find_sweeper()
    try:
        os.kill(worker.pid, signal.SIGTERM)
        rig.wait_for_exit(worker.pid, sweeper_pid, *rig.pids("thread"))
        assert list(map(is_running, rig.pids("server"))) == [True] * 2
    finally:
        for pid in filter(is_running, rig.pids("server")):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("ending", ["shutdown", "restart"])
def test_threads_never_see_their_programs_fail(rig: RestartRig, ending: str) -> None:
    worker = rig.start("--drain", "0s", "--concurrency", "6", *(("--max-blocked", "2s") if ending == "restart" else ()))
    types = ["join_pool.thread", "join_pool.process", "leave_pool.thread", "leave_thread.process", "to_thread"]
    ids = [rig.begin(type_, type_) for type_ in types]
    programs = [pid for type_ in types for pid in rig.pids(type_)]
    if ending == "restart":
        rig.begin("block", "block")
        rig.client.pause(rig.queue)
    else:
        os.kill(worker.pid, signal.SIGTERM)
    rig.wait_for_exit(*programs)
    assert rig.pids("false failure") == []
    assert {(info.attempt, info.crashes, info.snoozes) for info in map(rig.client.get, ids)} == {(0, 0, 1)}


def test_shutdown_lets_lazy_resources_close_their_programs(rig: RestartRig) -> None:
    worker = rig.start("--drain", "0s")
    rig.begin("hold", "long")
    rig.result(rig.submit("sort", "b\na\n"))
    assert worker.stop() == 0
    assert [path.read_text() for path in rig.sandbox.folder.glob("*.sorted")] == ["a\nb\n"] * 2


def test_crash_shows_its_signal_and_stack(rig: RestartRig) -> None:
    worker = rig.start()
    id = rig.submit("segfault.process")
    assert "SIGSEGV" in rig.client.wait(id, WAIT_S).error[2]
    rig.submit("segfault.thread")
    assert worker.wait(WAIT_S) == -signal.SIGSEGV
    assert worker.log.read_text().count(" in segfault\n") == 2


@pytest.mark.parametrize("start", ["restart", "replacement", "PID 1"])
def test_new_interpreters_keep_a_launcher_that_hides_itself(rig: RestartRig, start: str) -> None:
    agent = rig.sandbox.folder / "agent"
    agent.mkdir()
    (agent / "sitecustomize.py").write_text(AGENT)
    launcher = ("env", f"PYTHONPATH={agent}:{ROOT}", "sh", "-c", 'exec "$0" -X agent "$@"')
    if start == "PID 1":
        rig.start(prefix=(*as_pid_1(), *launcher))
    else:
        rig.start("--max-tasks", "1", prefix=launcher)
        if start == "replacement":
            rig.begin("hold", "long")
        rig.result(rig.submit("pid"))
        rig.wait_for_log("worker started", 2)
    assert [rig.result(rig.submit(f"check_launcher.{executor}")) for executor in ("process", "thread")] == [1, 1]
