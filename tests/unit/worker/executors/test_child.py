"""A real child process, tested through its pipe."""

import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.worker.jobs import create_context
from tq.attempt.outcomes import STOPPED
from tq.attempt.requests import AppendSteps, Checkpoint, Progress
from tq.errors import StaleFence, to_wire
from tq.model.enums import COMPLETE, FAIL
from tq.worker.executors import pipe_protocol
from tq.worker.executors.child import ProgressSender
from tq.worker.executors.pipe_requests import OfferStep, PendingRequests, decode_request

MODULE = "tests.unit.worker.process_handlers"


class Wire:
    def __init__(
        self, parent: int | None = None, module: str = MODULE, version: str = pipe_protocol.PIPE_VERSION
    ) -> None:
        self.socket, child_end = socket.socketpair()
        self.socket.settimeout(60)
        argv = [
            sys.executable,
            "-m",
            "tq.worker.executors.child",
            module,
            str(child_end.fileno()),
            str(parent or os.getpid()),
        ]
        with child_end:
            self.process = subprocess.Popen(
                argv, pass_fds=[child_end.fileno()], env={**os.environ, pipe_protocol.VERSION_VARIABLE: version}
            )
        self._unpacker = pipe_protocol.Unpacker()
        self._frames: list[list[Any]] = []
        self.words: list[list[Any]] = []

    def send(self, *fields: Any) -> None:
        self.socket.sendall(pipe_protocol.pack(list(fields)))

    def job(self, type: str, payload: bytes = b"", kept: bytes | None = None) -> None:
        self.send(
            pipe_protocol.RUN,
            bytes(16),
            type,
            "default",
            1,
            0,
            5,
            None,
            {},
            payload,
            kept,
            "text/plain",
            None,
            None,
            5,
            None,
            None,
        )

    def receive(self) -> list[Any]:
        while not self._frames:
            data = self.socket.recv(65_536)
            assert data, "the child has closed the pipe"
            self._frames = self._unpacker.feed(data)
        return self._frames.pop(0)

    def receive_frame(self) -> list[Any]:
        """Return the next frame that is not a progress report. Another thread sends those, so their order varies."""
        while True:
            frame = self.receive()
            if frame[0] != pipe_protocol.REQUEST or not isinstance(decode_request(frame), Progress):
                return frame
            self.words.append(frame)

    def receive_request(self) -> tuple[int, Any]:
        frame = self.receive_frame()
        assert frame[:2] == [pipe_protocol.REQUEST, 5]
        return frame[2], decode_request(frame)

    def reply(self, number: int, result: Any = None, error: Any = None) -> None:
        self.send(pipe_protocol.REPLY, number, result, error)

    def end(self) -> None:
        self.socket.close()
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(60)


@pytest.fixture
def wire() -> Iterator[Wire]:
    wire = Wire()
    yield wire
    wire.end()


def until_exists(path: Path, process: subprocess.Popen[bytes]) -> None:
    while not path.exists():
        assert process.poll() is None
        try:
            process.wait(0.005)
        except subprocess.TimeoutExpired:
            continue


def test_collector_skips_tq_but_runs_for_the_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "collected.py").write_text(
        f"import gc\nassert gc.isenabled() and gc.get_freeze_count() > 10_000\nfrom {MODULE} import *\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    wire = Wire(module="collected")
    try:
        assert wire.receive()[:2] == [pipe_protocol.READY, None]
    finally:
        wire.end()


def test_child_reports_readiness_and_outcomes(wire: Wire) -> None:
    assert wire.receive() == [pipe_protocol.READY, None, pipe_protocol.PIPE_VERSION]
    for _ in range(2):
        wire.job("pid")
        assert wire.receive() == [
            pipe_protocol.OUTCOME,
            5,
            COMPLETE,
            ["application/octet-stream", str(wire.process.pid).encode()],
            False,
        ]


def test_late_stop_does_not_affect_the_next_attempt(wire: Wire) -> None:
    wire.receive()
    for _ in range(200):
        wire.job("pid")
        assert wire.receive()[2] == COMPLETE
        wire.send(pipe_protocol.STOP, False, False)
    wire.job("pid")
    assert wire.receive()[2] == COMPLETE


def test_immediate_stop_stops_or_finds_the_attempt_finished(wire: Wire) -> None:
    wire.receive()
    for _ in range(200):
        wire.job("pid")
        wire.send(pipe_protocol.STOP, False, False)
        assert wire.receive()[2] in (COMPLETE, STOPPED)


def test_child_sends_progress_and_checkpoints(wire: Wire) -> None:
    wire.receive()
    wire.job("keeps", b"new", b"old")
    number, request = wire.receive_request()
    assert (type(request), request.data) == (Checkpoint, b"new")
    while not wire.words:
        wire.words.append(wire.receive())
    assert list(map(decode_request, wire.words)) == [Progress(1, 2, "begins")]
    wire.reply(number)
    assert wire.receive_frame() == [pipe_protocol.OUTCOME, 5, COMPLETE, ["application/octet-stream", b"old new"], False]


def test_rejected_checkpoint_raises_in_the_handler(wire: Wire) -> None:
    wire.receive()
    wire.job("keeps", b"new")
    number = wire.receive_frame()[2]
    wire.reply(number, error=to_wire(StaleFence("gone")))
    frame = wire.receive_frame()
    assert frame[:3] == [pipe_protocol.OUTCOME, 5, FAIL]
    assert frame[3][0][:2] == ["tq.errors.StaleFence", "gone"]


def test_handler_waiting_for_a_checkpoint_can_be_stopped(wire: Wire) -> None:
    wire.receive()
    wire.job("keeps", b"new")
    number = wire.receive_frame()[2]
    wire.send(pipe_protocol.STOP, False, False)
    assert wire.receive_frame()[:3] == [pipe_protocol.OUTCOME, 5, STOPPED]
    wire.reply(number)  # Nothing is waiting for this reply any more.
    wire.job("pid")
    assert wire.receive_frame()[2] == COMPLETE


def test_step_reply_for_an_earlier_attempt_is_ignored(wire: Wire) -> None:
    wire.receive()
    wire.job("pays", b"700")
    earlier, _request = wire.receive_request()
    wire.send(pipe_protocol.STOP, True, True)
    wire.reply(earlier, error=to_wire(StaleFence("gone")))
    assert wire.receive()[:3] == [pipe_protocol.OUTCOME, 5, STOPPED]
    wire.job("pays", b"700")
    count = 0
    for _record in ("start", "result"):
        number, request = wire.receive_request()
        assert request.number == count
        count += len(request.rows)
        wire.reply(earlier, error=to_wire(StaleFence("gone")))
        wire.reply(number, [count, [0] * len(request.rows)])
    assert wire.receive()[:3] == [pipe_protocol.OUTCOME, 5, COMPLETE]


@pytest.mark.parametrize("is_accepted", [True, False])
def test_start_record_is_offered_with_the_previous_result(wire: Wire, is_accepted: bool) -> None:
    wire.receive()
    wire.job("pays-in-parts", b"2")
    number, first = wire.receive_request()
    wire.reply(number, [7, [0] * len(first.rows)])
    number, result = wire.receive_request()
    assert (type(result), result.number, len(result.rows)) == (AppendSteps, len(first.rows), 1)
    _no_number, offer = wire.receive_request()
    assert (type(offer), offer.number) == (OfferStep, result.number + 1)

    wire.reply(number, [7, [0, 0] if is_accepted else [0]])
    if not is_accepted:
        number, start = wire.receive_request()
        assert start == AppendSteps(offer.number, [offer.row])
        wire.reply(number, [7, [0]])
    number, result = wire.receive_request()
    assert result.number == offer.number + 1
    wire.reply(number, [7, [0]])
    assert wire.receive()[:3] == [pipe_protocol.OUTCOME, 5, COMPLETE]


def test_child_of_another_release_reports_that_instead_of_running_tasks() -> None:
    wire = Wire(version="1")
    try:
        assert pipe_protocol.find_load_error(wire.receive())[0] == "ConfigError"
        assert wire.process.wait(60) == 1
    finally:
        wire.end()
    assert pipe_protocol.find_load_error([pipe_protocol.READY, None])[0] == "ConfigError"


def test_progress_sender_coalesces_reports_in_order() -> None:
    sent: list[list[Any]] = []
    arrived = threading.Semaphore(0)

    def send(fields: list[Any]) -> None:
        sent.append(fields)
        arrived.release()

    sender = ProgressSender(send, PendingRequests(send), 0.001)
    context = create_context()
    context.channel = SimpleNamespace(send=lambda context, _report: sender.report_progress(context))
    sender.start()
    for done in range(1, 1_000):
        context.progress(done)
    while not sent or decode_request(sent[-1]).done != 999:
        assert arrived.acquire(timeout=20)
    reported = [decode_request(frame).done for frame in sent]
    assert len(reported) < 999
    assert reported == sorted(set(reported))
    sender.stop()
    sender.join(20)
    assert not sender.is_alive()


def test_progress_sender_waits_between_reports() -> None:
    sent = threading.Semaphore(0)
    sender = ProgressSender(print, PendingRequests(lambda _fields: sent.release()), 3_600)
    context = create_context()
    context.channel = SimpleNamespace(send=lambda context, _report: sender.report_progress(context))
    sender.start()
    context.progress(1)
    assert sent.acquire(timeout=20)
    context.progress(2)
    assert not sent.acquire(timeout=0.1)
    sender.stop()
    sender.join(20)
    assert not sender.is_alive()


def test_child_exits_mid_handler_when_the_pipe_closes(wire: Wire, tmp_path: Path) -> None:
    wire.receive()
    wire.job("stubborn", str(tmp_path / "begun").encode())
    until_exists(tmp_path / "begun", wire.process)
    wire.socket.close()
    assert wire.process.wait(60) == 1


def test_idle_child_closes_resources_when_the_pipe_closes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "with_resource.py").write_text(
        "from pathlib import Path\n"
        "from tq.worker.handlers import Handlers\n"
        "def make():\n"
        "    yield 'made'\n"
        "    (Path(__file__).parent / 'closed').touch()\n"
        "import atexit\n"
        "atexit.register((Path(__file__).parent / 'at exit').touch)\n"
        "HANDLERS = Handlers(resources={'db': make})\n"
        "@HANDLERS.handler('t', executor='process')\n"
        "def handler(payload, ctx, db): return db.encode()\n".replace("ctx, db", "ctx, db=__import__('tq').resource()")
    )
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), os.getcwd()]))
    wire = Wire(module="with_resource")
    try:
        assert wire.receive() == [pipe_protocol.READY, None, pipe_protocol.PIPE_VERSION]
        wire.job("t")
        assert wire.receive()[3][1] == b"made"
        wire.socket.close()
        assert wire.process.wait(60) == 0
        assert (tmp_path / "closed").exists()
        assert (tmp_path / "at exit").exists()
    finally:
        wire.end()


def test_child_exits_if_the_worker_is_already_dead() -> None:
    wire = Wire(parent=1 << 22)
    try:
        assert wire.process.wait(60) == 1
    finally:
        wire.end()


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel's word for it is Linux's own")
@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="this Python was built without pidfd_open")
def test_kernel_kills_the_child_with_its_worker(tmp_path: Path) -> None:
    """The worker is killed while the handler holds the GIL, so no thread of the child can react."""
    started_file = tmp_path / "begun"
    program = f"""
import os, socket, subprocess, sys
sys.path.insert(0, {os.getcwd()!r})
from pathlib import Path
wire = Wire()
wire.receive()
wire.job("hog", {str(started_file)!r}.encode())
until_exists(Path({str(started_file)!r}), wire.process)
print(wire.process.pid, flush=True)
sys.stdin.read()
"""
    worker = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with worker:
        assert worker.stdout is not None
        child = int(worker.stdout.readline())
        kept = os.pidfd_open(child)
        ended = select.poll()
        ended.register(kept, select.POLLIN)
        try:
            os.kill(worker.pid, signal.SIGKILL)
            worker.wait(60)
            assert ended.poll(20_000), "the child lives on"
        finally:
            if not ended.poll(0):
                signal.pidfd_send_signal(kept, signal.SIGKILL)
            os.close(kept)


# ---- Process group ----
# The process group of a child process, when the worker runs in a terminal.

WORKER = """
import fcntl, os, termios
from tq.worker.executors.child_control import lead_new_group

fcntl.ioctl(0, termios.TIOCSCTTY, 0)
if not (child := os.fork()):
    lead_new_group()
    termios.tcsetattr(0, termios.TCSANOW, termios.tcgetattr(0))
    os._exit(os.getpgrp() != os.getpid())
print(os.waitpid(child, os.WUNTRACED)[1])
"""


def test_child_that_uses_the_terminal_is_not_stopped() -> None:
    controller, terminal = os.openpty()
    with open(controller), open(terminal):
        status = subprocess.check_output([sys.executable, "-c", WORKER], stdin=terminal, start_new_session=True)
    assert int(status) == 0
