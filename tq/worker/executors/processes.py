"""Handlers in processes of their own: what crashes there crashes alone, and what does not stop is killed.

A child is started when a job finds none idle, by spawning a fresh interpreter (never a fork of this one, which has
threads; see also ``ForkServer``), and runs one job after the other. If it ends while it has a job, whatever ended it (a
signal, ``os._exit``, the kernel for want of memory), that attempt is a crash, and only that. Children end when the
worker does.

The import takes nobody's time: a job that has waited for it for a share of its time-out goes back to the queue,
uncounted, and the child is kept for the next one. Else a task whose time-out is shorter than the import would never
begin.

A child that has lived long enough (``recycling``) is ended between two jobs. It closes its resources when its stream
ends, and has END_S for that.

What a child says is taken for the job it names, and for no other. One that speaks in another way is killed. One whose
handler has closed the pipe may have left its outcome in ``spare`` before it ended.

They are spawned on the main thread on purpose: the kernel's "die with your parent" means the thread that spawned.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, Protocol

import attrs
import trio

from tq.errors import ResourceFailed, StaleFence, TqError, to_wire
from tq.model.enums import UNSTARTED
from tq.observability import log_setup
from tq.protocol.outcomes import AttemptOutcome, build_failure
from tq.system import Random
from tq.worker.attempts.attempt import FinishCallback, RunningAttempt, StopReason
from tq.worker.attempts.inputs import Page
from tq.worker.attempts.outcomes import STOPPED_OUTCOME, outcome_of_crash
from tq.worker.durable.writer import Row, WriteResult
from tq.worker.executors import pipe_protocol, shared_log_buffer
from tq.worker.executors.forked_process import ForkedProcess
from tq.worker.executors.recycling import RecyclingBudget, RecyclingLimits
from tq.worker.log import get_log, report_dropped_lines
from tq.worker.process_state import forks
from tq.worker.process_state.restore import ProcessState
from tq.worker.process_state.usage import rss_bytes

LIVENESS_POLL_S: Final = (
    1.0  # between two looks whether a silent child lives: who it has started may hold its end of the pipe
)
UNSTARTED_OUTCOME: Final[AttemptOutcome] = (UNSTARTED, None)
IMPORT_WAIT_DIVISOR: Final = 4 * 1000  # of a time-out in ms, as seconds that a job waits for the import
IMPORT_TIMEOUT_S: Final = 300.0  # for a child to import the module, over several jobs; what takes longer hangs
CLOSE_TIMEOUT_S: Final = 10.0  # for a child to close its resources
EXIT_TIMEOUT_S: Final = 1.0  # for one whose stream is over
EXIT_POLL_S: Final = 0.001  # between two looks whether it has ended, longer and longer
EXIT_POLL_S_MAX: Final = 0.2


class ForkServer(Protocol):
    """Has imported what children need, and has no threads: where an app brings one, children are its forks. So they are
    ready at once, and there before anything is claimed."""

    def start(self, arguments: Sequence[str], descriptors: Sequence[int]) -> ForkedProcess:
        """One that does ``tq.worker.executors.child.main`` with these arguments. descriptors: of its
        pipe, and of its ``Spare``. Raises OSError."""

    def on_worker_ready(self) -> None:
        """The worker begins."""

    def on_drain(self) -> None:
        """It was told to stop."""

    def close(self) -> None:
        """All children have ended."""


class SpareMemory:
    """Memory that outlives a child, on Linux only.

    It holds the child's last log lines, followed by an outcome that the child could not send through its pipe.
    """

    def __init__(self) -> None:
        make = getattr(os, "memfd_create", None)
        self.fd: int = -1 if make is None else make("tq-spare")

    def read_frames(self) -> list[list[Any]]:
        if self.fd < 0:
            return []
        os.lseek(self.fd, shared_log_buffer.RING_BYTES, os.SEEK_SET)
        with os.fdopen(self.fd, "rb", closefd=False) as file:
            return pipe_protocol.Unpacker().feed(file.read())

    def read_lines(self, fence: int) -> tuple[list[str], int]:
        """See ``shared_lines.read``."""
        return ([], 0) if self.fd < 0 else shared_log_buffer.read(self.fd, fence)

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


@attrs.define(eq=False)
class ChildProcess:
    process: subprocess.Popen[bytes] | ForkedProcess
    connection: socket.socket
    budget: RecyclingBudget
    spare: SpareMemory
    started_s: float
    unpacker: pipe_protocol.Unpacker = attrs.field(factory=pipe_protocol.Unpacker)
    frames: list[list[Any]] = attrs.field(factory=list)
    is_ready: bool = False
    import_scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)  # round the wait of a job until it is ready
    is_slow_import_logged: bool = False  # with its import, and that was said
    is_killed: bool = False
    is_retired: bool = False  # it is closing its resources and flushing telemetry
    is_tainted: bool = False  # handlers have left too much in it
    is_pipe_closed: bool = False  # its pipe is closed, and it lives
    send_queue: list[bytes] | None = None  # frames that wait until a long one has left; None: none is leaving

    def kill(self) -> None:
        self.is_killed = True
        self.process.kill()

    def close_pipe(self) -> None:
        self.connection.close()
        self.spare.close()


class PipeClosed(Exception):
    """The stream of a child is over, or does not make sense."""


class ProcessExecutor:
    """An executor. Its tasks live in ``nursery``; ``target`` is what children import."""

    def __init__(
        self,
        done: FinishCallback,
        nursery: trio.Nursery,
        target: str,
        recycling: RecyclingLimits,
        random: Random,
        fork_server: ForkServer | None = None,
    ) -> None:
        self._fork_server = fork_server
        self._done = done
        self._nursery = nursery
        self._target = target
        self._recycling = recycling
        self._random = random
        self._idle: list[ChildProcess] = []
        self._children: set[ChildProcess] = set()
        self._initial_state = ProcessState()  # handlers in threads may change them

    async def prestart(self, count: int = 1) -> TqError | None:
        """Start so many children, which make their resources: they are there before
        anything is claimed. Why not, or None."""
        try:
            children = [self._spawn() for _ in range(count)]
        except OSError as error:
            return ResourceFailed(f"cannot start a child process: {error.strerror}")
        for child in children:
            failure = await self._wait_until_ready(child)
            if failure is not None:
                return failure
        return None

    async def _wait_until_ready(self, child: ChildProcess) -> TqError | None:
        try:
            failure = (await self._receive(child))[1]
        except PipeClosed:
            await self._reap(child, EXIT_TIMEOUT_S)
            return ResourceFailed(f"{_describe_exit(child.process.returncode)} during startup")
        if failure is not None:
            await self._reap(child, EXIT_TIMEOUT_S)
            return ResourceFailed(f"a child process failed to start: {failure[1]}")
        child.is_ready = True
        self._idle.append(child)
        return None

    def start(self, job: RunningAttempt) -> None:
        child = self._take_idle_child()
        if child is None:
            try:
                child = self._spawn()
            except OSError as error:
                # No memory, no descriptors, too many processes: like any failure of the attempt, with its backoff.
                self._done(job, build_failure("OSError", f"cannot start a child process: {error.strerror}", ""))
                return
        job.executor_handle = child
        job.read_lines = lambda: child.spare.read_lines(job.fence)[0]
        child.import_scope = trio.CancelScope()
        self._nursery.start_soon(self._run, job, child)

    def stop(self, job: RunningAttempt) -> None:
        child: ChildProcess | None = job.executor_handle
        if child is None:
            return
        if not child.is_ready:
            child.import_scope.cancel()
            return
        if child.is_pipe_closed:
            child.kill()
            return
        _send_short_frame(child, [pipe_protocol.STOP, job.stop_reason is StopReason.LOST])

    def kill(self, job: RunningAttempt) -> None:
        if job.executor_handle is not None:
            job.executor_handle.kill()

    def close(self) -> None:
        """End all children. Idle and retired ones get time to exit, and the others are killed."""
        children = list(self._children)
        for child in children:
            if not child.is_retired and (child not in self._idle or not child.is_ready):
                child.kill()
            child.close_pipe()
        for child in children:
            try:
                child.process.wait(CLOSE_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                child.kill()
                child.process.wait()
        self._children.clear()
        self._idle.clear()

    @property
    def pids(self) -> list[int]:
        return sorted(child.process.pid for child in list(self._children))

    # ---- one job -----------------------------------------------------------------------------------

    async def _run(self, job: RunningAttempt, child: ChildProcess) -> None:
        try:
            if not child.is_ready and not await self._wait_for_import(job, child):
                return
            await _send_all(child.connection, _pack_run_frame(job))
            said = await self._relay_until_outcome(job, child)
        except PipeClosed:
            child.is_pipe_closed = True
            # A handler that has closed the pipe has its time all the same, until somebody tells it to stop.
            await _wait_or_kill(child.process, EXIT_TIMEOUT_S, lambda: job.stop_reason is None)
            said = _outcome_after_exit(child, job)
            lines, left_out = child.spare.read_lines(job.fence)
            job.read_lines = lambda: lines
            report_dropped_lines(job.context, left_out)
            self._forget(child)
            self._finish(job, said)
            return
        why = child.budget.count_task()
        if why is None and child.budget.has_memory_limit:
            why = child.budget.check_memory(rss_bytes(child.process.pid))
        if why is None and child.is_tainted:
            why = "handlers leaked too many threads or file descriptors, or lowered a hard resource limit"
        if why is None:
            self._idle.append(child)
        else:
            child.is_retired = True
            self._nursery.start_soon(self._retire, child, why)
        self._finish(job, said)

    async def _wait_for_import(self, job: RunningAttempt, child: ChildProcess) -> bool:
        """Wait until it is ready. False: the job has ended before."""
        frame: list[Any] | None = None
        with (
            child.import_scope,
            trio.move_on_after(math.inf if job.timeout_ms is None else job.timeout_ms / IMPORT_WAIT_DIVISOR),
        ):
            frame = await self._receive(child)
        error = None if frame is None else frame[1]
        if error is not None:
            await self._reap(child, EXIT_TIMEOUT_S)
            text = f"the child process could not load the app: {error[1]}"
            self._finish(job, build_failure(error[0], text, error[2]))
            return False
        child.is_ready = frame is not None
        is_stopped = child.import_scope.cancel_called
        if is_stopped or frame is None:
            if not is_stopped and not child.is_slow_import_logged:
                child.is_slow_import_logged = True
                get_log().warning(
                    "child process is slow to import the app",
                    pid=child.process.pid,
                    hint="tasks with a short timeout are returned to their queue until the import finishes",
                )
            if trio.current_time() - child.started_s > IMPORT_TIMEOUT_S:
                self._nursery.start_soon(self._reap, child, 0)
            else:
                self._idle.insert(0, child)  # others are ready
            self._finish(job, STOPPED_OUTCOME if is_stopped else UNSTARTED_OUTCOME)
            return False
        return True

    async def _relay_until_outcome(self, job: RunningAttempt, child: ChildProcess) -> AttemptOutcome:
        """What became of the job; what it says on the way goes on. A word that comes late is of the job before."""
        while True:
            kind, fence, *aside = await self._receive(child)
            if kind == pipe_protocol.OUTCOME:
                if fence == job.fence:
                    child.is_tainted = aside[2]
                    return _unpack_outcome(job, aside)
            elif kind == pipe_protocol.PROGRESS:
                if fence == job.fence:
                    job.context.progress(*aside)
            elif kind == pipe_protocol.PAGE:
                self._relay_page_request(job, child, fence, *aside)
            elif kind == pipe_protocol.APPEND_STEPS:
                number, rows = aside
                self._relay_step_write(job, child, fence, number, rows)
            elif kind == pipe_protocol.CHECKPOINT:
                number, data = aside
                answer = partial(_send_checkpoint_reply, child, number)
                if fence != job.fence:
                    answer(StaleFence("cannot save the checkpoint: the attempt has already ended"))
                elif job.context.channel is None:
                    answer(None)
                else:
                    job.context.channel.save_checkpoint(job.context, number, data, answer)

    def _relay_page_request(
        self, job: RunningAttempt, child: ChildProcess, fence: int, number: int, cursor: bytes, is_memory: bool
    ) -> None:
        def got(page: Page | TqError) -> None:
            rest = [None, None, to_wire(page)] if isinstance(page, TqError) else [*page, None]
            data = pipe_protocol.pack([pipe_protocol.PAGE, number, *rest])
            if child.send_queue is None:
                child.send_queue = [data]
                self._nursery.start_soon(_flush_send_queue, child)
            else:
                child.send_queue.append(data)

        if fence != job.fence or job.context.channel is None:
            got((None, None))
        else:
            job.context.channel.fetch_page(job.context, number, cursor, got, is_memory)

    def _relay_step_write(
        self, job: RunningAttempt, child: ChildProcess, fence: int, number: int, rows: list[Row]
    ) -> None:
        def done(answer: WriteResult) -> None:
            rest = [0, [], to_wire(answer)] if isinstance(answer, TqError) else [*answer, None]
            _send_short_frame(child, [pipe_protocol.APPEND_STEPS, fence, number, *rest])

        if fence != job.fence:
            return  # the function is over, and waits no more
        if job.context.channel is None:
            done((0, [0] * len(rows)))
        else:
            job.context.channel.append_steps(job.context, number, rows, done)

    async def _retire(self, child: ChildProcess, why: str) -> None:
        get_log().info("recycling child process", pid=child.process.pid, reason=why)
        child.close_pipe()
        await self._reap(child, CLOSE_TIMEOUT_S)  # if the worker stops first, ``close`` waits for the child

    async def _reap(self, child: ChildProcess, wait_s: float) -> None:
        await _wait_or_kill(child.process, wait_s)
        self._forget(child)

    def _forget(self, child: ChildProcess) -> None:
        self._children.discard(child)
        child.close_pipe()

    def _finish(self, job: RunningAttempt, said: AttemptOutcome) -> None:
        job.executor_handle = None
        self._done(job, said)

    def _take_idle_child(self) -> ChildProcess | None:
        """One that lives: what ended while it had nothing to do is no crash."""
        while self._idle:
            child = self._idle.pop()
            if child.process.poll() is None:
                return child
            self._forget(child)
        return None

    def _spawn(self) -> ChildProcess:
        with ExitStack() as stack:
            spare = SpareMemory()
            stack.callback(spare.close)
            ours, theirs = socket.socketpair()
            stack.callback(ours.close)
            theirs.setblocking(True)
            with theirs:
                process = self._popen(theirs.fileno(), spare.fd)
            stack.pop_all()
        ours.setblocking(False)
        forks.close_on_fork(ours)
        child = ChildProcess(process, ours, RecyclingBudget(self._recycling, self._random), spare, trio.current_time())
        self._children.add(child)
        return child

    def _popen(self, descriptor: int, spare: int) -> subprocess.Popen[bytes] | ForkedProcess:
        if self._fork_server is not None:
            numbers = [number for number in (descriptor, spare) if number >= 0]
            return self._fork_server.start([self._target, *log_setup.current_settings()], numbers)
        return self._popen_fresh(descriptor, spare)

    def _popen_fresh(self, descriptor: int, spare: int) -> subprocess.Popen[bytes]:
        """As this worker began, whatever its handlers have changed since. -P: a module of the user's that is named like
        one of Python's must not stand in front of it while ours are imported; ``load`` then adds the folder."""
        numbers = map(str, (descriptor, os.getpid(), spare))
        now = self._initial_state
        return subprocess.Popen(
            [
                sys.executable,
                "-P",
                "-m",
                "tq.worker.executors.child",
                self._target,
                *numbers,
                *log_setup.current_settings(),
            ],
            stdin=subprocess.DEVNULL,
            pass_fds=[descriptor],
            cwd=now.directory if now.directory is not None and os.path.isdir(now.directory) else None,
            env=now.environ,
            umask=now.umask,
        )

    async def _receive(self, child: ChildProcess) -> list[Any]:
        while not child.frames:
            has_ended = child.process.poll() is not None  # before reading: what it said last is here by then
            try:
                data = child.connection.recv(pipe_protocol.READ_BYTES)
            except BlockingIOError:
                if has_ended:
                    raise PipeClosed from None
                with trio.move_on_after(LIVENESS_POLL_S):
                    await trio.lowlevel.wait_readable(child.connection)
                continue
            except OSError:
                data = b""
            if not data:
                raise PipeClosed
            try:
                child.frames = child.unpacker.feed(data)
            except ValueError as error:  # something else has written into its pipe
                child.process.kill()
                raise PipeClosed from error
        return child.frames.pop(0)


def _unpack_outcome(job: RunningAttempt, fields: list[Any]) -> AttemptOutcome:
    """Unpack a SAID frame, and copy the errors that the child's middleware has seen to the job."""
    outcome, body, _is_worn, *seen = fields
    if seen:
        job.context.aside.observed_errors.extend(map(tuple, seen))
    return outcome, body


def _outcome_after_exit(child: ChildProcess, job: RunningAttempt) -> AttemptOutcome:
    """Of one that has ended."""
    try:
        for frame in child.spare.read_frames():
            if frame[:2] == [pipe_protocol.OUTCOME, job.fence]:
                return _unpack_outcome(job, frame[2:])
    except ValueError:  # it was killed while it wrote
        pass
    if child.is_killed and job.stop_reason is not None:
        return STOPPED_OUTCOME
    return outcome_of_crash("WorkerCrashed", _describe_exit(child.process.returncode))


def _send_checkpoint_reply(child: ChildProcess, number: int, error: TqError | None) -> None:
    _send_short_frame(child, [pipe_protocol.CHECKPOINT_REPLY, number, None if error is None else to_wire(error)])


def _send_short_frame(child: ChildProcess, frame: list[Any]) -> None:
    """A short frame."""
    if child.send_queue is not None:
        child.send_queue.append(pipe_protocol.pack(frame))
        return
    try:
        child.connection.send(pipe_protocol.pack(frame))
    except BlockingIOError:
        child.kill()  # it does not read what it must, its job perhaps
    except OSError:
        pass  # it has ended; the task that reads it finds out


async def _wait_or_kill(
    process: subprocess.Popen[bytes] | ForkedProcess, wait_s: float, has_time: Callable[[], bool] = lambda: False
) -> None:
    """Wait for it, and kill it after ``wait_s`` unless it has time. It is looked at now and then: a thread that waits
    may not be had."""
    until_s, pause_s = trio.current_time() + wait_s, EXIT_POLL_S
    while process.poll() is None:
        if trio.current_time() >= until_s and not has_time():
            process.kill()
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, EXIT_POLL_S_MAX)


async def _send_all(channel: socket.socket, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[channel.send(rest) :]
        except BlockingIOError:
            await trio.lowlevel.wait_writable(channel)
        except OSError as error:
            raise PipeClosed from error


async def _flush_send_queue(child: ChildProcess) -> None:
    while child.send_queue:
        try:
            await _send_all(child.connection, child.send_queue.pop(0))
        except PipeClosed:
            break  # the task that reads it finds out
    child.send_queue = None


def _pack_run_frame(job: RunningAttempt) -> bytes:
    c = job.context
    return pipe_protocol.pack(
        [
            pipe_protocol.RUN, c.id_bytes, c.type, c.queue, c.attempt, c.crashes, c.fence, c.deadline, c.headers, job.payload,
            c.checkpoint_data, c.content_type, None if c.inputs is None else c.inputs.fields, c.order_key, c.max_attempts,
            None if c.memory is None else c.memory.grant_fields, c.channel is None or c.channel.supports_steps,
        ]
    )  # fmt: skip


def _describe_exit(code: int) -> str:
    if code < 0:
        try:
            return f"the child process was killed by {signal.Signals(-code).name}"
        except ValueError:
            return f"the child process was killed by signal {-code}"
    return f"the child process terminated with exit code {code}"
