"""A program belongs to the attempt that has started it: for each host, each way to start it, and each way to stop."""

import json
import os
import pty
import signal
import sys

import pytest

from tests.integration.cluster.processes import ROOT, Broker, Sandbox, eventually
from tests.integration.cluster.workers.program_tasks import WAYS
from tests.integration.cluster.workers.restart_rig import WAIT_S, RestartRig, is_running
from tq import Client, Retry

MODULE = "tests.integration.cluster.workers.program_tasks"
THREAD_CASES = dict.fromkeys(WAYS, "thread") | {"asyncio": "asyncio", "to_thread": "asyncio", "trio": "trio"}
CASES = {"worker": THREAD_CASES | {"run.child": "process"}, "embedded": THREAD_CASES}
"""The task type of each case, by host."""
OUTSIDE_GROUP = {"own_group", "under_timeout"}
PROBES = {name: name for name in ("asyncio_probe", "trio_probe")}
SET_TERMINAL = "import fcntl, os, sys, termios; fcntl.ioctl(os.open(sys.argv[1], os.O_RDWR), termios.TIOCSCTTY, 0)"


class Rig(RestartRig):
    def start_host(self, host: str, drain_s: int = 600, prefix: tuple[str, ...] = ()) -> None:
        if host == "worker":
            self.start("--concurrency", "32", "--drain", f"{drain_s}s", prefix=prefix)
            return
        environ = {"RESTART_RIG": self.queue, "TQ_BROKERS": self.broker.address}
        self.worker = self.sandbox.process("host", [sys.executable, "-m", MODULE, str(drain_s)], [ROOT], environ)
        self.worker.start()

    def submit(self, type_: str, payload: str = "", **options: float) -> str:
        options = {"retry": Retry(max_attempts=1)} | options
        return self.client.submit(type_, json.dumps({"name": payload}).encode(), queue=self.queue, **options).id

    def begin_all(self, cases: dict[str, str]) -> dict[str, str]:
        ids = {name: self.submit(type_, name) for name, type_ in cases.items()}
        eventually("the programs have started", lambda: all(map(self.pids, cases)), self.worker, WAIT_S)
        return ids

    def list_with(self, suffix: str) -> set[str]:
        return {path.stem for path in self.sandbox.folder.glob(f"*.{suffix}")}

    def list_running(self) -> set[str]:
        return {name for name in self.list_with("started") if any(map(is_running, self.pids(name)))}

    def release(self, *names: str) -> None:
        for name in names:
            (self.sandbox.folder / f"{name}.released").touch()


@pytest.fixture(scope="module")
def shared_broker(shared_sandbox: Sandbox) -> Broker:
    leases = {"lease_ms": 30_000, "heartbeat_ms": 300}
    broker = shared_sandbox.broker({"leases": leases, "limits": {"disk_free_min_bytes": 0}})
    broker.start_ready()
    return broker


@pytest.fixture
def rig(sandbox: Sandbox, shared_broker: Broker, client: Client):
    rig = Rig(sandbox, shared_broker, client, sandbox.folder.name, MODULE)
    yield rig
    names = rig.list_with("started")
    rig.release(*names)
    rig.worker.kill_group()
    rig.wait_for_exit(*(pid for name in names for pid in rig.pids(name)))


@pytest.mark.parametrize("host", CASES)
def test_cancellation_ends_only_the_programs_of_its_attempt(rig: Rig, host: str) -> None:
    rig.start_host(host)
    finished = {"finished": "finish"} | ({"finished.child": "finish_in_child"} if host == "worker" else {})
    assert {rig.client.wait(id, WAIT_S).state for id in rig.begin_all(finished).values()} == {"completed"}
    ids = rig.begin_all({"run.sharing": "share"}) | rig.begin_all(CASES[host])
    rig.begin("thread", "run.bystander")
    others = {*finished, "run.bystander", "resource", "session", "daemon", "process_pool"}
    eventually("the other programs have started", lambda: others <= rig.list_running(), rig.worker, WAIT_S)
    for id in ids.values():
        rig.client.cancel(id)
    assert {name: rig.client.wait(id, WAIT_S).state for name, id in ids.items()} == dict.fromkeys(ids, "cancelled")
    eventually("only the others are left", lambda: rig.list_running() == others, rig.worker, WAIT_S)
    assert (rig.list_with("continued"), rig.list_with("cleaned"), len(rig.pids("pool"))) == (set(), set(ids), 1)

    # A task that signals its own children runs once.
    for name in ("children", "group") if host == "worker" else ("children",):
        info = rig.client.wait(rig.submit(f"end_{name}", name), WAIT_S)
        assert (info.state, len(rig.pids(name))) == ("completed", 1)
        (rig.sandbox.folder / f"{name}.started").unlink()
    assert rig.list_running() == others

    if sys.platform == "linux":  # So does one whose script stops the worker with `kill 0`.
        id = rig.submit("end_children", "group")
        rig.worker.wait(WAIT_S)
        assert (rig.client.get(id).state, len(rig.pids("group"))) == ("completed", 1)


def test_step_timeout_ends_only_the_programs_of_its_try(rig: Rig) -> None:
    rig.start_host("worker")
    cases = CASES["worker"] | {"trio_thread": "trio", "blocking": "asyncio"}
    ids = {name: rig.submit(f"{type_}_step", name) for name, type_ in cases.items()}
    infos = {name: rig.client.wait(id, WAIT_S) for name, id in ids.items()}
    outcomes = {name: info.error or json.loads(info.result) for name, info in infos.items()}
    assert outcomes == {name: ["timeout"] for name in cases}
    siblings = {f"{name}.sibling" for name in cases}
    started = rig.list_with("started") - siblings  # On a busy machine, a step can time out before its program starts.
    eventually("only the siblings are left", lambda: rig.list_running() == siblings, rig.worker, WAIT_S)
    eventually("the steps have cleaned up", lambda: rig.list_with("cleaned") >= started, rig.worker, WAIT_S)
    assert rig.list_with("continued") == set()


@pytest.mark.parametrize(("host", "number"), [("worker", signal.SIGTERM), ("embedded", signal.SIGINT)])
def test_task_returns_if_a_signal_to_the_group_has_hit_its_program(rig: Rig, host: str, number: int) -> None:
    rig.start_host(host)
    # A shell's background job ignores SIGINT, and so does a process that is in `os.system`.
    omitted = {"ignores_signal", "orphan", "system"} if host == "embedded" else {"ignores_signal"}
    cases = {name: type_ for name, type_ in CASES[host].items() if name not in omitted}
    ids, unharmed = rig.begin_all(cases | PROBES), {*OUTSIDE_GROUP, *PROBES}
    os.killpg(rig.worker.pid, number)
    if host == "worker":  # systemd signals every process of the service.
        os.killpg(os.getpgid(rig.pids("run.child")[0]), number)
    rig.release(*unharmed)
    rig.worker.wait(WAIT_S)
    infos = {name: rig.client.get(id) for name, id in ids.items()}
    assert {name for name, info in infos.items() if info.state == "completed"} == unharmed
    assert {info.attempt for name, info in infos.items() if name not in unharmed} == {0}


@pytest.mark.parametrize(
    ("host", "way", "max_attempts"), [("worker", "system", 1), ("embedded", "nested", 1), ("worker", "nested", 2)]
)
def test_exited_sender_uses_an_attempt_or_else_a_crash(rig: Rig, host: str, way: str, max_attempts: int) -> None:
    rig.start_host(host)
    id = rig.submit("end_worker", way, retry=Retry(max_attempts=max_attempts))
    rig.worker.wait(WAIT_S)
    info = rig.client.get(id)
    assert info.state in ("scheduled", "pending")
    assert (info.attempt, info.crashes) == ((0, 1) if max_attempts == 1 else (1, 0))
    assert "start_new_session=True" in str(info.error)


@pytest.mark.parametrize("host", CASES)
def test_programs_end_before_a_shutdown_returns_their_tasks(rig: Rig, host: str) -> None:
    rig.start_host(host, drain_s=0)
    ids = rig.begin_all({name: CASES[host][name] for name in ("orphan", "ignores_signal", "pool", "to_thread")})
    assert rig.client.wait(rig.begin("finish", "finished"), WAIT_S).state == "completed"
    rig.worker.stop(WAIT_S)
    rig.wait_for_exit(*(pid for name in ids for pid in rig.pids(name)))
    assert (rig.list_running(), rig.list_with("continued")) == ({"finished"}, set())
    assert {(info.state, info.attempt) for info in map(rig.client.get, ids.values())} == {("pending", 0)}


def test_retry_never_overlaps_a_program_and_programs_behave_as_usual(rig: Rig) -> None:
    keyboard, terminal = pty.openpty()
    try:
        launcher = f"{SET_TERMINAL}; os.execv(sys.argv[2], sys.argv[2:])"
        rig.start_host("worker", prefix=(sys.executable, "-c", launcher, os.ttyname(terminal)))
        os.write(keyboard, b"secret\n")
        assert json.loads(rig.client.wait(rig.submit("unchanged"), WAIT_S).result) == [True, "secret yes\n", [0, 0], 7]

        rig.submit("retried", "retried", timeout=0.7, retry=Retry(max_attempts=100, backoff_base=0.01))
        eventually("three attempts have started", lambda: len(rig.pids("retried")) >= 3, rig.worker, WAIT_S)
        assert not (rig.sandbox.folder / "overlap").exists()
    finally:
        os.close(keyboard)
        os.close(terminal)
