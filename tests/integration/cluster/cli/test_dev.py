"""``tq dev`` on free ports and in a temporary directory: startup, reloading, shutdown and failures."""

import os
import re
import signal
import socket
from pathlib import Path

import psutil
import pytest

from tests.integration.cluster.processes import Sandbox, eventually, find_free_ports, tq
from tq import Client, Retry
from tq.devserver.processes import TQ_COMMAND

TASKS = """
from tq import App

app = App()


@app.task(queue="words")
def say() -> str:
    return "ONE"


@app.task(queue="words")
def ask() -> str:
    print("\\x1b]0;title\\x07\\rbroker | forged", flush=True)
    return input("? ")
"""


class Dev:
    """A ``tq dev`` process with its own addresses and temporary directory."""

    def __init__(self, sandbox: Sandbox, *arguments: str, module: str = "tasks") -> None:
        listen, metrics, page = (f"127.0.0.1:{port}" for port in find_free_ports(3))
        self.address = listen
        self.folder = sandbox.folder / "work"
        self.folder.mkdir(exist_ok=True)
        self.temporary = sandbox.folder / "tmp"
        self.temporary.mkdir(exist_ok=True)
        (self.folder / "tasks.py").write_text(TASKS)
        environ = {"TMPDIR": str(self.temporary), "TQ_NODE__METRICS_LISTEN": metrics, "TQ_HTTP__LISTEN": page}
        argv = [*TQ_COMMAND, "dev", module, "--listen", listen, *arguments]
        self.process = sandbox.process("dev", argv, [self.folder], environ)

    def start(self) -> None:
        self.process.start()
        eventually("the worker opens a session", lambda: "session opened" in self.output, self.process, 60)

    @property
    def output(self) -> str:
        return self.process.log.read_text()

    @property
    def children(self) -> list[psutil.Process]:
        return psutil.Process(self.process.pid).children(recursive=True)

    @property
    def folders(self) -> list[Path]:
        return list(self.temporary.iterdir())

    def child(self, role: str) -> psutil.Process:
        return next(child for child in self.children if role in child.cmdline())

    def interrupt(self) -> int:
        os.kill(self.process.pid, signal.SIGINT)
        return self.process.wait(30)


def test_dev_runs_tasks_reloads_and_cleans_up(sandbox: Sandbox) -> None:
    dev = Dev(sandbox)
    dev.start()
    with Client(dev.address) as client:
        id = client.submit("tasks.say", b"{}", queue="words").id
        assert client.wait(id, 20).result == b'"ONE"'
        eventually(
            "the completion is printed",
            lambda: re.search(f"tasks  \\| tasks.say completed after .*{id}", dev.output) is not None,
            dev.process,
        )
        failed = client.wait(client.submit("tasks.ask", b"{}", queue="words", retry=Retry(max_attempts=1)).id, 20)
        assert (failed.error or [""])[0] == "EOFError", "a task must not be able to read the terminal"
        session_count = dev.output.count("session opened")
        (dev.folder / "tasks.py").write_text(TASKS.replace("ONE", "TWO, and longer"))
        eventually("the worker reloads", lambda: dev.output.count("session opened") > session_count, dev.process, 60)
        assert client.wait(client.submit("tasks.say", b"{}", queue="words").id, 20).result == b'"TWO, and longer"'
    assert len(dev.folders) == 1
    children = dev.children
    assert dev.interrupt() == 0
    assert dev.folders == []
    assert not any(child.is_running() for child in children)
    assert "title" in dev.output
    assert not set(b"\x1b\x07\r") & set(dev.process.log.read_bytes())
    lines = dev.output.splitlines()
    assert all(re.match(r"(dev   |tasks |broker|worker) \| ", line) for line in lines)
    assert f"dev    |   export TQ_BROKERS={dev.address}" in lines
    stopped = [line.partition(" | ")[0] for line in lines if " stopped " in line]
    assert stopped[-2:] == ["worker", "broker"], "the worker must release its tasks before the broker stops"


def test_data_option_keeps_tasks_across_restarts(sandbox: Sandbox) -> None:
    dev = Dev(sandbox, "--data", "kept", "--no-reload")
    dev.start()
    with Client(dev.address) as client:
        id = client.submit("tasks.say", b"{}", queue="words").id
        client.wait(id, 20)
    assert dev.interrupt() == 0
    assert dev.folders == []
    dev.start()
    with Client(dev.address) as client:
        assert client.get(id).state == "completed"
    assert dev.interrupt() == 0


@pytest.mark.parametrize("role", ["broker", "worker"])
def test_exit_of_one_child_is_reported_and_stops_the_other(sandbox: Sandbox, role: str) -> None:
    dev = Dev(sandbox)
    dev.start()
    children = dev.children
    dev.child(role).kill()
    assert dev.process.wait(30) == 1
    assert f"dev    | the {role} was killed by signal 9" in dev.output
    assert not any(child.is_running() for child in children)
    assert dev.folders == []


def test_missing_module_is_reported(sandbox: Sandbox) -> None:
    dev = Dev(sandbox, "--no-reload", module="no.such.module")
    dev.process.start()
    assert dev.process.wait(60) == 2
    assert "worker | tq: cannot find module 'no.such.module'" in dev.output
    assert "dev    | the worker exited with code 2" in dev.output
    assert dev.folders == []


def test_port_in_use_is_reported(sandbox: Sandbox) -> None:
    dev = Dev(sandbox)
    host, _, port = dev.address.rpartition(":")
    with socket.create_server((host, int(port))):
        dev.process.start()
        assert dev.process.wait(60) == 1
    assert dev.address in dev.output
    assert "dev    | the broker exited with code 1" in dev.output


def test_sigkill_leaves_no_processes_or_files(sandbox: Sandbox) -> None:
    dev = Dev(sandbox)
    dev.start()
    children = dev.children
    assert len(children) == 2
    dev.process.kill()
    exited, alive = psutil.wait_procs(children, 30)
    assert not alive
    assert len(exited) == 2
    assert dev.folders == []


def test_suggested_command_works_and_a_second_ctrl_c_exits_immediately(sandbox: Sandbox) -> None:
    dev = Dev(sandbox, module="tq.samples")
    dev.start()
    (command,) = re.findall(r"^dev    \|   tq (submit .*)$", dev.output, re.MULTILINE)
    completed = tq(*command.split(), brokers=dev.address)
    assert (completed.returncode, completed.stdout) == (0, "hello")
    with Client(dev.address) as client:
        assert client.workers()[0].types == ("compute", "echo", "fail", "sleep")
        task = client.submit("sleep", b"60")
        eventually("the task is running", lambda: client.get(task.id).state == "running", dev.process)
        children = dev.children
        os.kill(dev.process.pid, signal.SIGINT)
        eventually("the worker is draining", lambda: "draining" in dev.output, dev.process)
        os.kill(dev.process.pid, signal.SIGINT)
        assert dev.process.wait(5) == 130
    assert not any(child.is_running() for child in children)
    assert dev.folders == []


def test_kill_and_start_options_control_cluster_nodes(sandbox: Sandbox) -> None:
    addresses = ",".join(f"127.0.0.1:{port}" for port in find_free_ports(3))
    dev = Dev(sandbox, "--listen", addresses, "--nodes", "3")
    dev.address = addresses
    dev.start()
    with Client(addresses) as client:
        id = client.submit("tasks.say", b"{}", queue="words").id
        killed = tq("dev", "--kill", "leader", brokers=addresses)
        (name,) = re.findall(r"^(n[123]) was killed with SIGKILL$", killed.stdout, re.MULTILINE)
        assert (
            tq("dev", "--kill", name, brokers=addresses).stderr
            == f"tq: {name} is not running. Start it with `tq dev --start {name}`.\n"
        )
        assert client.wait(id, 30).result == b'"ONE"'
        assert client.wait(client.submit("tasks.say", b"{}", queue="words").id, 30).result == b'"ONE"'
        assert client.cluster_status()["may_lose"] == 0
        assert tq("dev", "--start", "all", brokers=addresses).stdout == f"{name} started\n"
        eventually("all nodes are reachable", lambda: client.cluster_status()["may_lose"] == 1, dev.process)
        os.kill(dev.child(str(dev.folders[0] / "n1.toml")).pid, signal.SIGKILL)
        eventually(
            "the kill is reported",
            lambda: "n1 was killed by signal 9. Restart it with `tq dev --start n1`" in dev.output,
            dev.process,
        )
    children = dev.children
    assert dev.interrupt() == 0
    assert not any(child.is_running() for child in children)
    assert dev.folders == []
    assert tq("dev", "--kill", "n1", brokers=addresses).returncode == 2
