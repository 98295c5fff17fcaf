"""Starts a real worker with the handlers of ``restart_handlers.py``, and observes its tasks and processes."""

import subprocess

import attrs
import psutil
import pytest

from tests.integration.cluster.processes import ROOT, Broker, Process, Sandbox, eventually
from tq import Client, Retry
from tq.worker.lifecycle import sweeper

MODULE = "tests.integration.cluster.workers.restart_handlers"
WAIT_S = 120.0


@attrs.define
class RestartRig:
    sandbox: Sandbox
    broker: Broker
    client: Client
    queue: str
    module: str = MODULE
    worker: Process = attrs.field(init=False)

    def start(self, *options: str, prefix: tuple[str, ...] = (), **environ: str) -> Process:
        options = ("--queues", self.queue, "--name", "restarting", "--drain", "1s", *options)
        environ["RESTART_RIG"] = self.queue
        self.worker = self.sandbox.worker(self.broker, self.module, *options, path=[ROOT], environ=environ)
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

    def find_sweeper(self) -> int:
        (sweeper_pid,) = [
            process.pid
            for process in psutil.process_iter(["cmdline"])
            if sweeper.__file__ in (process.info["cmdline"] or ())
            and (process.as_dict(["environ"])["environ"] or {}).get("RESTART_RIG") == self.queue
        ]
        return sweeper_pid

    def wait_for_log(self, event: str, count: int = 1) -> None:
        eventually(event, lambda: self.worker.log.read_text().count(event) >= count, self.worker, WAIT_S)

    def wait_for_exit(self, *pids: int) -> None:
        eventually("the processes have exited", lambda: not any(map(is_running, pids)), self.broker, WAIT_S / 2)


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def as_pid_1() -> tuple[str, ...]:
    """Return the prefix that runs a command as PID 1, or skip the test."""
    unshare = ("unshare", "--pid", "--fork", "--mount-proc", "--kill-child")
    if subprocess.run(["env", *unshare, "true"], check=False).returncode:
        pytest.skip("this user cannot create a PID namespace")
    return unshare
