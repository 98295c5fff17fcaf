"""Tests for starting and stopping child processes."""

import os
import signal
import socket
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pytest

from tq.devserver.ports import find_free_ports
from tq.devserver.processes import Process, ProcessFailed, Sandbox, defer_signals, render_toml

WAIT = [sys.executable, "-c", "import sys; print('up', flush=True); sys.stdin.read() or __import__('signal').pause()"]


def test_rendered_toml_round_trips() -> None:
    settings = {"node": {"data_dir": 'a "b"\\c', "count": 3}, "limits": {"on": True, "off": False}}
    assert tomllib.loads(render_toml(settings)) == settings


def test_free_ports_are_distinct() -> None:
    assert len(set(find_free_ports(5))) == 5


def test_free_ports_skip_a_port_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr("tq.devserver.ports.PORTS", range(port - 5, port + 6))
        assert port not in find_free_ports(1)


def test_restarted_process_appends_to_one_log(tmp_path: Path) -> None:
    process = Process("p", [sys.executable, "-c", "print('hello')"], tmp_path)
    for _ in range(2):
        process.start()
        assert process.wait(20) == 0
    assert process.tail() == "p | hello\np | hello"
    assert process.starts == 2


def test_closing_a_sandbox_kills_processes_and_removes_its_directory() -> None:
    with Sandbox() as sandbox:
        process = sandbox.process("p", WAIT)
        process.start()
        folder, pid = sandbox.folder, process.pid
        assert process.alive
    assert not folder.exists()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


CHILD = "import subprocess, sys; c = subprocess.Popen(['sleep', '600']); print(c.pid, flush=True); c.wait()"


def fail_with_a_paused_process(children: list[int]) -> None:
    with Sandbox() as sandbox:
        process = sandbox.process("p", [sys.executable, "-c", CHILD])
        process.start()
        while not process.tail():
            assert process.alive
        children.append(int(process.tail().split("|")[1]))
        process.pause()
        raise RuntimeError("a test failed")


def test_sandbox_kills_paused_processes_and_children_after_an_error() -> None:
    children: list[int] = []
    with pytest.raises(RuntimeError):
        fail_with_a_paused_process(children)
    end = time.monotonic() + 10  # The kernel needs a moment to kill a grandchild.
    while runs(children[0]):
        assert time.monotonic() < end


def runs(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_kept_sandbox_directory_is_not_removed(tmp_path: Path) -> None:
    sandbox = Sandbox()
    with sandbox:
        folder = sandbox.keep()
    assert folder.exists()
    folder.rmdir()


@pytest.mark.slow
def test_broker_that_exits_at_startup_is_reported_with_its_log() -> None:
    with Sandbox() as sandbox:
        broker = sandbox.broker()
        broker.argv = [sys.executable, "-c", "raise SystemExit('no luck')"]
        with pytest.raises(ProcessFailed, match="no luck"):
            broker.start_ready()


def interrupted_while_starting(started: list[int]) -> None:
    with Sandbox() as sandbox:
        process = sandbox.process("p", WAIT)
        with defer_signals():
            process.start()
            started.append(process.pid)
            signal.raise_signal(signal.SIGINT)
            started.append(0)  # still held
        raise AssertionError("the signal was lost")


def test_interrupt_during_a_start_is_deferred() -> None:
    started: list[int] = []
    with pytest.raises(KeyboardInterrupt):
        interrupted_while_starting(started)
    assert started[1:] == [0]
    with pytest.raises(ProcessLookupError):
        os.kill(started[0], 0)


def test_sigterm_cleans_up_the_sandbox() -> None:
    code = (
        "import os, signal\n"
        "from tq.devserver.processes import Sandbox, interrupt_on_sigterm\n"
        "interrupt_on_sigterm()\n"
        "try:\n"
        "    with Sandbox() as sandbox:\n"
        "        folder = sandbox.folder\n"
        "        signal.raise_signal(signal.SIGTERM)\n"
        "except KeyboardInterrupt:\n"
        "    print(folder.exists())\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout == "False\n", done.stderr


def test_group_with_a_reused_id_is_not_killed(monkeypatch) -> None:
    with Sandbox() as sandbox:
        finished, unrelated = sandbox.process("finished", ["true"]), sandbox.process("unrelated", WAIT)
        finished.start()
        finished.wait(60)
        unrelated.start()
        monkeypatch.setattr(finished._process, "pid", unrelated.pid)
        finished.kill_group()
        assert unrelated.stop() == -signal.SIGTERM
