"""The child process of ``executor="process"``: one handler at a time, until its worker goes.

The main thread runs handlers; a second one listens to the worker, so that a running handler can be told to stop,
and so that the child ends when the worker does: at the end of the stream, and on Linux by a signal of the kernel
too, which also ends a handler that holds the interpreter. A child without a job then closes its resources first.

What a handler says on the way leaves at once if it is a checkpoint, whose answer the listening thread brings; of
progress the last word leaves every PROGRESS_MS, by a third thread, which begins with the first word.

Handlers do what they like with their process. So the pipe has a high number, of which no other program hears; copies of
this process have none (``forks``); and what a process has only one of is put back after each task (``surroundings``).
If a handler closes the pipe all the same, its outcome is left in a place that the worker looks at when this process has
ended, and it ends.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from queue import SimpleQueue
from typing import Any

from tq import limits
from tq.errors import BrokerUnavailable, TqError, from_wire
from tq.protocol.outcomes import Said, error_of, failed
from tq.system import RealClock
from tq.verdicts import Stopped
from tq.worker.attempts.inputs import Got, Inputs, Rows
from tq.worker.attempts.outcomes import SAID_STOPPED, STOPPED, raised
from tq.worker.context import Context, Saved, working
from tq.worker.durable.writer import Kept as Remembered
from tq.worker.durable.writer import Row
from tq.worker.executors import pipe_protocol, shared_log_buffer
from tq.worker.executors.interrupt import interrupt, take_back
from tq.worker.executors.invoke import call
from tq.worker.handlers import Handler, Handlers, load
from tq.worker.log import kept, mirror_to, set_up
from tq.worker.middleware import dressed
from tq.worker.process_state import forks, telemetry
from tq.worker.process_state.leak_check import are_many
from tq.worker.process_state.restore import Kept, high_number
from tq.worker.resources import make, plan

PR_SET_PDEATHSIG = 1
LEAVE_S = 2.0  # for what is left behind, at the very end


def main(
    target: str, descriptor: int, parent: int, spare: int = -1, log_level: str = "", log_format: str = "text"
) -> None:
    """descriptor: of the pipe. spare: the parent's descriptor of the place for an
    outcome that the pipe cannot take, or -1. log_level: empty: nobody has configured logs."""
    die_with_parent(parent)
    forks.guard()
    for number in forks.SIGNALS:
        signal.signal(number, lambda _number, _frame: None)  # the worker decides; handlers' own children get defaults
    spare_path = f"/proc/{parent}/fd/{spare}"
    channel = Channel(descriptor, spare_path)
    with ExitStack() as stack, working():
        try:
            if log_level:
                set_up(log_level, log_format)
                with suppress(OSError):  # Without shared memory, only failed attempts keep their last lines.
                    mirror_to(shared_log_buffer.Writer(spare_path).write)
                stack.enter_context(kept())
            loaded = load(target)
            names = plan(loaded.handlers, loaded.resources).child
            values = make(names, loaded.resources, stack)
        except TqError as error:
            channel.send([pipe_protocol.READY, error_of(type(error).__name__, error.message, "")])
            return
        except BaseException as error:  # noqa: BLE001 - users' code, as the frame: the worker logs what came
            channel.send([pipe_protocol.READY, raised(error)[1][0]])
            return
        handlers = dressed(loaded.handlers, loaded.middleware, values, child=True)
        channel.send([pipe_protocol.READY, None])
        Child(channel, handlers).run()


def die_with_parent(parent: int) -> None:
    """Ask the kernel to kill this process when its parent dies; end now if it is dead already."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


class Channel:
    """The pipe to the worker. A handler may have closed it, and its number may be of something else by now."""

    def __init__(self, descriptor: int, spare: str) -> None:
        self._socket = socket.socket(fileno=os.dup2(descriptor, high_number(0), inheritable=False))
        os.close(descriptor)
        self._socket.setblocking(True)  # whatever the default is, here or where it was made
        forks.private(self._socket)
        self._inode = os.fstat(self._socket.fileno()).st_ino
        self._spare = spare
        self._lock = threading.Lock()  # one frame at a time

    @property
    def is_open(self) -> bool:
        try:
            return os.fstat(self._socket.fileno()).st_ino == self._inode
        except OSError:
            return False

    def send(self, fields: list[Any]) -> None:
        """Raises OSError."""
        data = pipe_protocol.pack(fields)
        with self._lock:
            if not self.is_open:
                raise BrokenPipeError("a handler closed this process's pipe to the worker")
            self._socket.sendall(data)

    def leave(self, fields: list[Any]) -> None:
        """The last word of this process, which the pipe cannot take."""
        try:
            with os.fdopen(os.open(self._spare, os.O_WRONLY), "wb") as file:
                file.seek(shared_log_buffer.RING_BYTES)
                file.write(pipe_protocol.pack(fields))
        except OSError:  # the worker is gone, or this system has no such place: then it is a crash
            return

    def receive(self) -> bytes | None:
        """Empty: the worker has ended the stream. None: it was closed here."""
        if not self.is_open:
            return None
        try:
            return self._socket.recv(pipe_protocol.READ_BYTES)
        except OSError:
            return b"" if self.is_open else None


class Child:
    def __init__(self, channel: Channel, handlers: Handlers) -> None:
        self._channel = channel
        self._handlers = handlers
        self._jobs: SimpleQueue[tuple[Handler, bytes, Context] | None] = SimpleQueue()
        self._main = threading.get_ident()
        self._lock = threading.Lock()  # of the next three
        self._context: Context | None = None  # of the last job
        self._is_busy = False  # from the moment a job has come to its end
        self._is_in_handler = False
        self._saves: dict[int, Saved] = {}  # by number
        self._questions: dict[int, Got] = {}  # too
        self._memories: dict[tuple[int, int], Remembered] = {}  # by fence and number
        self.patience_ms = 0  # a process is dear
        self.remembers = False  # as the worker says with each job
        self._clock = RealClock()
        self._teller: Teller | None = None

    def run(self) -> None:
        """Until the worker closes the stream while nothing runs."""
        threading.Thread(target=self._listen, name="tq-worker-pipe", daemon=True).start()
        kept = Kept()
        threads = threading.active_count() + 1  # and the one for progress
        while True:
            job = self._jobs.get()
            if job is None:
                return
            handler, payload, context = job
            said = SAID_STOPPED
            try:
                with self._lock:
                    self._is_in_handler = not context.cancelled
                if self._is_in_handler:
                    said = call(handler, payload, context)
                self._leave()
            except Stopped:
                self._leave()  # it came between the handler and here; no second one does
            if said == SAID_STOPPED and context.memory is not None:
                said = (STOPPED, context.memory.waits.abandoned())
            kept.limits.raise_again()
            is_worn = kept.limits.are_lost or are_many(threads)
            frame = [pipe_protocol.SAID, context.fence, said[0], said[1], is_worn, *context.aside.seen]
            try:
                self._channel.send(frame)
            except OSError:
                self._channel.leave(frame)
                return
            kept.restore()  # while the worker takes the outcome

    # ---- the handler's channel -----------------------------------------------------------------------

    def tell(self, context: Context) -> None:
        if self._teller is None:
            self._teller = Teller(self._channel.send)
            self._teller.start()
        self._teller.tell(context)

    def put_aside(self, context: Context) -> None:
        """Its thread has raised Stopped already."""

    def save(self, context: Context, number: int, data: bytes | None, done: Saved) -> None:
        self._saves[number] = done
        try:
            self._channel.send([pipe_protocol.SAVE, context.fence, number, data])
        except OSError as error:
            self._saves.pop(number, None)
            done(BrokerUnavailable(f"cannot send the checkpoint to the worker's main process: {error}"))

    def end_with(self, context: Context, said: Said) -> None:
        """End this process, whose handler does not end by itself: that is the outcome. Called on another thread."""
        with self._lock:
            if context is self._context and self._is_in_handler:
                frame = [pipe_protocol.SAID, context.fence, said[0], said[1], True]
                try:
                    self._channel.send(frame)
                except OSError:
                    self._channel.leave(frame)
                os._exit(1)

    def _saved(self, number: int, error: list[Any] | None) -> None:
        done = self._saves.pop(number, None)
        if done is not None:
            done(None if error is None else from_wire(error))

    def remember(self, context: Context, number: int, rows: list[Row], done: Remembered) -> None:
        self._memories[context.fence, number] = done
        try:
            self._channel.send([pipe_protocol.REMEMBER, context.fence, number, rows])
        except OSError as error:
            self._memories.pop((context.fence, number), None)
            done(BrokerUnavailable(f"cannot send the step record to the worker's main process: {error}"))

    def _remembered(self, fence: int, number: int, time_ms: int, answers: list[Any], error: list[Any] | None) -> None:
        done = self._memories.pop((fence, number), None)
        if done is not None:
            done((time_ms, answers) if error is None else from_wire(error))

    def now_ms(self) -> int:
        return self._clock.monotonic_ms()

    def more(self, context: Context, number: int, cursor: bytes, got: Got, is_memory: bool = False) -> None:
        self._questions[number] = got
        try:
            self._channel.send([pipe_protocol.MORE, context.fence, number, cursor, is_memory])
        except OSError as error:
            self._questions.pop(number, None)
            got(BrokerUnavailable(f"cannot request more results from the worker's main process: {error}"))

    def _got(self, number: int, rows: Rows | None, cursor: bytes | None, error: list[Any] | None) -> None:
        got = self._questions.pop(number, None)
        if got is not None:
            got((rows, cursor) if error is None else from_wire(error))

    # ---- the end of a job, and orders ----------------------------------------------------------------

    def _leave(self) -> None:
        """From here on no Stopped is raised in this thread."""
        with self._lock:
            self._is_in_handler = self._is_busy = False
            take_back(self._main)

    def _listen(self) -> None:
        unpacker = pipe_protocol.Unpacker()
        while True:
            data = self._channel.receive()
            if data is None:
                return
            if not data:
                self._end()
                return
            for frame in unpacker.feed(data):
                if frame[0] == pipe_protocol.STOP:
                    self._stop(lost=frame[1])
                elif frame[0] == pipe_protocol.SAVED:
                    self._saved(frame[1], frame[2])
                elif frame[0] == pipe_protocol.MORE:
                    self._got(*frame[1:])
                elif frame[0] == pipe_protocol.REMEMBER:
                    self._remembered(*frame[1:])
                else:
                    self._take(frame)

    def _end(self) -> None:
        """The worker is gone, or does not want us any more: a running handler is lost."""
        with self._lock:
            if self._is_busy:
                os._exit(1)
        self._jobs.put(None)

    def _stop(self, *, lost: bool) -> None:
        with self._lock:
            context = self._context
            if context is None or context.cancelled:
                return
            context.cancel(lost=lost)
            if self._is_in_handler:
                interrupt(self._main)

    def _take(self, frame: list[Any]) -> None:
        (
            _kind, id, type_, queue, attempt, crashes, fence, deadline, headers, payload, kept, content_type, inputs, order_key,
            max_attempts, remembered, self.remembers,
        ) = frame  # fmt: skip
        handler = self._handlers.get(type_)
        if handler is None:  # the module's handlers differ from process to process
            message = (
                f"the child process has no handler for {type_!r}. The module must register the same tasks every time "
                "it is imported."
            )
            said = failed("ConfigError", message, "")
            self._channel.send([pipe_protocol.SAID, fence, *said, False])
            return
        context = Context(
            id, type_, queue, attempt, crashes, fence, deadline, headers, kept, self, content_type,
            None if inputs is None else Inputs(inputs), order_key, max_attempts, handler.gives_up, remembered,
        )  # fmt: skip
        with self._lock:
            self._context = context
            self._memories.clear()
            self._is_busy = True
        self._jobs.put((handler, payload, context))


class Teller(threading.Thread):
    """Sends the last word of progress, and then none for a while."""

    def __init__(self, send: Callable[[list[Any]], None], pause_s: float = limits.PROGRESS_MS / 1000) -> None:
        super().__init__(name="tq-worker-progress", daemon=True)
        self._send = send
        self._pause_s = pause_s
        self._last: Context | None = None
        self._has_word = threading.Event()
        self._over = threading.Event()

    def tell(self, context: Context) -> None:
        self._last = context
        self._has_word.set()

    def stop(self) -> None:
        """Soon."""
        self._over.set()
        self._has_word.set()

    def run(self) -> None:
        while not self._over.is_set():
            self._has_word.wait()
            self._has_word.clear()  # before looking: who speaks after the look is heard again
            context = self._last
            if context is None or context.word is None:
                continue
            try:
                self._send([pipe_protocol.TOLD, context.fence, *context.word])
            except OSError:
                return  # the worker is gone
            self._over.wait(self._pause_s)


if __name__ == "__main__":
    spare_number = int(sys.argv[4]) if len(sys.argv) > 4 else -1
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), spare_number, *sys.argv[5:])
    telemetry.flush()
    # Python's own end lets pools of processes end, and what was registered with atexit. Threads
    # that handlers have left may keep it up.
    last_resort = threading.Timer(LEAVE_S, forks.leave, [None])
    last_resort.daemon = True
    last_resort.start()
