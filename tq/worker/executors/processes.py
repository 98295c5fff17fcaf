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
from tq.protocol.outcomes import Said, failed
from tq.system import Random
from tq.worker.attempts.attempt import Done, Job, Why
from tq.worker.attempts.inputs import Page
from tq.worker.attempts.outcomes import SAID_STOPPED, crashed
from tq.worker.durable.writer import Row, Stored
from tq.worker.executors import pipe_protocol, shared_log_buffer
from tq.worker.executors.forked_process import Forked
from tq.worker.executors.recycling import Life, Recycling
from tq.worker.log import get_log, tell_left_out
from tq.worker.process_state import forks
from tq.worker.process_state.restore import ProcessState
from tq.worker.process_state.usage import rss_bytes

LOOK_S: Final = 1.0  # between two looks whether a silent child lives: who it has started may hold its end of the pipe
SAID_GIVEN_BACK: Final[Said] = (UNSTARTED, None)
LOAD_SHARE: Final = 4 * 1000  # of a time-out in ms, as seconds that a job waits for the import
LOAD_S: Final = 300.0  # for a child to import the module, over several jobs; what takes longer hangs
END_S: Final = 10.0  # for a child to close its resources
WAIT_S: Final = 1.0  # for one whose stream is over
PAUSE_S: Final = 0.001  # between two looks whether it has ended, longer and longer
PAUSE_S_MAX: Final = 0.2


class ForkServer(Protocol):
    """Has imported what children need, and has no threads: where an app brings one, children are its forks. So they are
    ready at once, and there before anything is claimed."""

    def start(self, arguments: Sequence[str], descriptors: Sequence[int]) -> Forked:
        """One that does ``tq.worker.executors.child.main`` with these arguments. descriptors: of its
        pipe, and of its ``Spare``. Raises OSError."""

    def ready(self) -> None:
        """The worker begins."""

    def drains(self) -> None:
        """It was told to stop."""

    def close(self) -> None:
        """All children have ended."""


class Spare:
    """Memory that outlives a child, on Linux only.

    It holds the child's last log lines, followed by an outcome that the child could not send through its pipe.
    """

    def __init__(self) -> None:
        make = getattr(os, "memfd_create", None)
        self.number: int = -1 if make is None else make("tq-spare")

    def read(self) -> list[list[Any]]:
        if self.number < 0:
            return []
        os.lseek(self.number, shared_log_buffer.RING_BYTES, os.SEEK_SET)
        with os.fdopen(self.number, "rb", closefd=False) as file:
            return pipe_protocol.Unpacker().feed(file.read())

    def lines(self, fence: int) -> tuple[list[str], int]:
        """See ``shared_lines.read``."""
        return ([], 0) if self.number < 0 else shared_log_buffer.read(self.number, fence)

    def close(self) -> None:
        if self.number >= 0:
            os.close(self.number)
            self.number = -1


@attrs.define(eq=False)
class Child:
    process: subprocess.Popen[bytes] | Forked
    channel: socket.socket
    life: Life
    spare: Spare
    begun_s: float
    unpacker: pipe_protocol.Unpacker = attrs.field(factory=pipe_protocol.Unpacker)
    frames: list[list[Any]] = attrs.field(factory=list)
    is_ready: bool = False
    loading: trio.CancelScope = attrs.field(factory=trio.CancelScope)  # round the wait of a job until it is ready
    is_late: bool = False  # with its import, and that was said
    is_killed: bool = False
    is_retired: bool = False  # it is closing its resources and flushing telemetry
    is_worn: bool = False  # handlers have left too much in it
    is_deaf: bool = False  # its pipe is closed, and it lives
    held_back: list[bytes] | None = None  # frames that wait until a long one has left; None: none is leaving

    def kill(self) -> None:
        self.is_killed = True
        self.process.kill()

    def hang_up(self) -> None:
        self.channel.close()
        self.spare.close()


class ChildEnded(Exception):
    """The stream of a child is over, or does not make sense."""


class Processes:
    """An executor. Its tasks live in ``nursery``; ``target`` is what children import."""

    def __init__(
        self,
        done: Done,
        nursery: trio.Nursery,
        target: str,
        recycling: Recycling,
        random: Random,
        fork_server: ForkServer | None = None,
    ) -> None:
        self._fork_server = fork_server
        self._done = done
        self._nursery = nursery
        self._target = target
        self._recycling = recycling
        self._random = random
        self._idle: list[Child] = []
        self._children: set[Child] = set()
        self._surroundings = ProcessState()  # handlers in threads may change them

    async def warm(self, count: int = 1) -> TqError | None:
        """Start so many children, which make their resources: they are there before
        anything is claimed. Why not, or None."""
        try:
            children = [self._spawn() for _ in range(count)]
        except OSError as error:
            return ResourceFailed(f"cannot start a child process: {error.strerror}")
        for child in children:
            failure = await self._get_ready(child)
            if failure is not None:
                return failure
        return None

    async def _get_ready(self, child: Child) -> TqError | None:
        try:
            failure = (await self._receive(child))[1]
        except ChildEnded:
            await self._see_off(child, WAIT_S)
            return ResourceFailed(f"{_told(child.process.returncode)} during startup")
        if failure is not None:
            await self._see_off(child, WAIT_S)
            return ResourceFailed(f"a child process failed to start: {failure[1]}")
        child.is_ready = True
        self._idle.append(child)
        return None

    def start(self, job: Job) -> None:
        child = self._idle_child()
        if child is None:
            try:
                child = self._spawn()
            except OSError as error:
                # No memory, no descriptors, too many processes: like any failure of the attempt, with its backoff.
                self._done(job, failed("OSError", f"cannot start a child process: {error.strerror}", ""))
                return
        job.handle = child
        job.read_lines = lambda: child.spare.lines(job.fence)[0]
        child.loading = trio.CancelScope()
        self._nursery.start_soon(self._run, job, child)

    def stop(self, job: Job) -> None:
        child: Child | None = job.handle
        if child is None:
            return
        if not child.is_ready:
            child.loading.cancel()
            return
        if child.is_deaf:
            child.kill()
            return
        _say(child, [pipe_protocol.STOP, job.why is Why.LOST])

    def kill(self, job: Job) -> None:
        if job.handle is not None:
            job.handle.kill()

    def close(self) -> None:
        """End all children. Idle and retired ones get time to exit, and the others are killed."""
        children = list(self._children)
        for child in children:
            if not child.is_retired and (child not in self._idle or not child.is_ready):
                child.kill()
            child.hang_up()
        for child in children:
            try:
                child.process.wait(END_S)
            except subprocess.TimeoutExpired:
                child.kill()
                child.process.wait()
        self._children.clear()
        self._idle.clear()

    @property
    def pids(self) -> list[int]:
        return sorted(child.process.pid for child in list(self._children))

    # ---- one job -----------------------------------------------------------------------------------

    async def _run(self, job: Job, child: Child) -> None:
        try:
            if not child.is_ready and not await self._load(job, child):
                return
            await _send_all(child.channel, _job_frame(job))
            said = await self._listen(job, child)
        except ChildEnded:
            child.is_deaf = True
            # A handler that has closed the pipe has its time all the same, until somebody tells it to stop.
            await _end_of(child.process, WAIT_S, lambda: job.why is None)
            said = _last_word(child, job)
            lines, left_out = child.spare.lines(job.fence)
            job.read_lines = lambda: lines
            tell_left_out(job.context, left_out)
            self._forget(child)
            self._end(job, said)
            return
        why = child.life.task_ended()
        if why is None and child.life.is_measured:
            why = child.life.grown(rss_bytes(child.process.pid))
        if why is None and child.is_worn:
            why = "handlers leaked too many threads or file descriptors, or lowered a hard resource limit"
        if why is None:
            self._idle.append(child)
        else:
            child.is_retired = True
            self._nursery.start_soon(self._retire, child, why)
        self._end(job, said)

    async def _load(self, job: Job, child: Child) -> bool:
        """Wait until it is ready. False: the job has ended before."""
        frame: list[Any] | None = None
        with child.loading, trio.move_on_after(math.inf if job.timeout_ms is None else job.timeout_ms / LOAD_SHARE):
            frame = await self._receive(child)
        error = None if frame is None else frame[1]
        if error is not None:
            await self._see_off(child, WAIT_S)
            text = f"the child process could not load the app: {error[1]}"
            self._end(job, failed(error[0], text, error[2]))
            return False
        child.is_ready = frame is not None
        is_stopped = child.loading.cancel_called
        if is_stopped or frame is None:
            if not is_stopped and not child.is_late:
                child.is_late = True
                get_log().warning(
                    "child process is slow to import the app",
                    pid=child.process.pid,
                    hint="tasks with a short timeout are returned to their queue until the import finishes",
                )
            if trio.current_time() - child.begun_s > LOAD_S:
                self._nursery.start_soon(self._see_off, child, 0)
            else:
                self._idle.insert(0, child)  # others are ready
            self._end(job, SAID_STOPPED if is_stopped else SAID_GIVEN_BACK)
            return False
        return True

    async def _listen(self, job: Job, child: Child) -> Said:
        """What became of the job; what it says on the way goes on. A word that comes late is of the job before."""
        while True:
            kind, fence, *aside = await self._receive(child)
            if kind == pipe_protocol.SAID:
                if fence == job.fence:
                    child.is_worn = aside[2]
                    return _outcome(job, aside)
            elif kind == pipe_protocol.TOLD:
                if fence == job.fence:
                    job.context.progress(*aside)
            elif kind == pipe_protocol.MORE:
                self._ask(job, child, fence, *aside)
            elif kind == pipe_protocol.REMEMBER:
                number, rows = aside
                self._remember(job, child, fence, number, rows)
            elif kind == pipe_protocol.SAVE:
                number, data = aside
                answer = partial(_saved, child, number)
                if fence != job.fence:
                    answer(StaleFence("cannot save the checkpoint: the attempt has already ended"))
                elif job.context.channel is None:
                    answer(None)
                else:
                    job.context.channel.save(job.context, number, data, answer)

    def _ask(self, job: Job, child: Child, fence: int, number: int, cursor: bytes, is_memory: bool) -> None:
        def got(page: Page | TqError) -> None:
            rest = [None, None, to_wire(page)] if isinstance(page, TqError) else [*page, None]
            data = pipe_protocol.pack([pipe_protocol.MORE, number, *rest])
            if child.held_back is None:
                child.held_back = [data]
                self._nursery.start_soon(_send_held_back, child)
            else:
                child.held_back.append(data)

        if fence != job.fence or job.context.channel is None:
            got((None, None))
        else:
            job.context.channel.more(job.context, number, cursor, got, is_memory)

    def _remember(self, job: Job, child: Child, fence: int, number: int, rows: list[Row]) -> None:
        def done(answer: Stored) -> None:
            rest = [0, [], to_wire(answer)] if isinstance(answer, TqError) else [*answer, None]
            _say(child, [pipe_protocol.REMEMBER, fence, number, *rest])

        if fence != job.fence:
            return  # the function is over, and waits no more
        if job.context.channel is None:
            done((0, [0] * len(rows)))
        else:
            job.context.channel.remember(job.context, number, rows, done)

    async def _retire(self, child: Child, why: str) -> None:
        get_log().info("recycling child process", pid=child.process.pid, reason=why)
        child.hang_up()
        await self._see_off(child, END_S)  # if the worker stops first, ``close`` waits for the child

    async def _see_off(self, child: Child, wait_s: float) -> None:
        await _end_of(child.process, wait_s)
        self._forget(child)

    def _forget(self, child: Child) -> None:
        self._children.discard(child)
        child.hang_up()

    def _end(self, job: Job, said: Said) -> None:
        job.handle = None
        self._done(job, said)

    def _idle_child(self) -> Child | None:
        """One that lives: what ended while it had nothing to do is no crash."""
        while self._idle:
            child = self._idle.pop()
            if child.process.poll() is None:
                return child
            self._forget(child)
        return None

    def _spawn(self) -> Child:
        with ExitStack() as stack:
            spare = Spare()
            stack.callback(spare.close)
            ours, theirs = socket.socketpair()
            stack.callback(ours.close)
            theirs.setblocking(True)
            with theirs:
                process = self._popen(theirs.fileno(), spare.number)
            stack.pop_all()
        ours.setblocking(False)
        forks.private(ours)
        child = Child(process, ours, Life(self._recycling, self._random), spare, trio.current_time())
        self._children.add(child)
        return child

    def _popen(self, descriptor: int, spare: int) -> subprocess.Popen[bytes] | Forked:
        if self._fork_server is not None:
            numbers = [number for number in (descriptor, spare) if number >= 0]
            return self._fork_server.start([self._target, *log_setup.chosen()], numbers)
        return self._popen_fresh(descriptor, spare)

    def _popen_fresh(self, descriptor: int, spare: int) -> subprocess.Popen[bytes]:
        """As this worker began, whatever its handlers have changed since. -P: a module of the user's that is named like
        one of Python's must not stand in front of it while ours are imported; ``load`` then adds the folder."""
        numbers = map(str, (descriptor, os.getpid(), spare))
        now = self._surroundings
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "tq.worker.executors.child", self._target, *numbers, *log_setup.chosen()],
            stdin=subprocess.DEVNULL,
            pass_fds=[descriptor],
            cwd=now.folder if now.folder is not None and os.path.isdir(now.folder) else None,
            env=now.environ,
            umask=now.umask,
        )

    async def _receive(self, child: Child) -> list[Any]:
        while not child.frames:
            has_ended = child.process.poll() is not None  # before reading: what it said last is here by then
            try:
                data = child.channel.recv(pipe_protocol.READ_BYTES)
            except BlockingIOError:
                if has_ended:
                    raise ChildEnded from None
                with trio.move_on_after(LOOK_S):
                    await trio.lowlevel.wait_readable(child.channel)
                continue
            except OSError:
                data = b""
            if not data:
                raise ChildEnded
            try:
                child.frames = child.unpacker.feed(data)
            except ValueError as error:  # something else has written into its pipe
                child.process.kill()
                raise ChildEnded from error
        return child.frames.pop(0)


def _outcome(job: Job, fields: list[Any]) -> Said:
    """Unpack a SAID frame, and copy the errors that the child's middleware has seen to the job."""
    outcome, body, _is_worn, *seen = fields
    if seen:
        job.context.aside.seen.extend(map(tuple, seen))
    return outcome, body


def _last_word(child: Child, job: Job) -> Said:
    """Of one that has ended."""
    try:
        for frame in child.spare.read():
            if frame[:2] == [pipe_protocol.SAID, job.fence]:
                return _outcome(job, frame[2:])
    except ValueError:  # it was killed while it wrote
        pass
    if child.is_killed and job.why is not None:
        return SAID_STOPPED
    return crashed("WorkerCrashed", _told(child.process.returncode))


def _saved(child: Child, number: int, error: TqError | None) -> None:
    _say(child, [pipe_protocol.SAVED, number, None if error is None else to_wire(error)])


def _say(child: Child, frame: list[Any]) -> None:
    """A short frame."""
    if child.held_back is not None:
        child.held_back.append(pipe_protocol.pack(frame))
        return
    try:
        child.channel.send(pipe_protocol.pack(frame))
    except BlockingIOError:
        child.kill()  # it does not read what it must, its job perhaps
    except OSError:
        pass  # it has ended; the task that reads it finds out


async def _end_of(
    process: subprocess.Popen[bytes] | Forked, wait_s: float, has_time: Callable[[], bool] = lambda: False
) -> None:
    """Wait for it, and kill it after ``wait_s`` unless it has time. It is looked at now and then: a thread that waits
    may not be had."""
    until_s, pause_s = trio.current_time() + wait_s, PAUSE_S
    while process.poll() is None:
        if trio.current_time() >= until_s and not has_time():
            process.kill()
        await trio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_S_MAX)


async def _send_all(channel: socket.socket, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[channel.send(rest) :]
        except BlockingIOError:
            await trio.lowlevel.wait_writable(channel)
        except OSError as error:
            raise ChildEnded from error


async def _send_held_back(child: Child) -> None:
    while child.held_back:
        try:
            await _send_all(child.channel, child.held_back.pop(0))
        except ChildEnded:
            break  # the task that reads it finds out
    child.held_back = None


def _job_frame(job: Job) -> bytes:
    c = job.context
    return pipe_protocol.pack(
        [
            pipe_protocol.JOB, c.id_bytes, c.type, c.queue, c.attempt, c.crashes, c.fence, c.deadline, c.headers, job.payload,
            c.checkpoint_data, c.content_type, None if c.inputs is None else c.inputs.fields, c.order_key, c.max_attempts,
            None if c.memory is None else c.memory.granted, c.channel is None or c.channel.remembers,
        ]
    )  # fmt: skip


def _told(code: int) -> str:
    if code < 0:
        try:
            return f"the child process was killed by {signal.Signals(-code).name}"
        except ValueError:
            return f"the child process was killed by signal {-code}"
    return f"the child process terminated with exit code {code}"
