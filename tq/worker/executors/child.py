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
from tq.protocol.outcomes import AttemptOutcome, build_error, build_failure
from tq.system import RealClock
from tq.verdicts import Stopped
from tq.worker.attempts.inputs import Inputs, PageCallback, Rows
from tq.worker.attempts.outcomes import STOPPED, STOPPED_OUTCOME, outcome_of_error
from tq.worker.context import CheckpointCallback, Context, running_as_worker
from tq.worker.durable.writer import Row
from tq.worker.durable.writer import WriteCallback as Remembered
from tq.worker.executors import pipe_protocol, shared_log_buffer
from tq.worker.executors.interrupt import cancel_interrupt, interrupt
from tq.worker.executors.invoke import invoke
from tq.worker.handlers import Handler, Handlers, load
from tq.worker.log import configure_logging, mirror_to, pinned_logger
from tq.worker.middleware import prepare_handlers
from tq.worker.process_state import forks, telemetry
from tq.worker.process_state.leak_check import has_too_many_leaks
from tq.worker.process_state.restore import ChildProcessState, high_fd
from tq.worker.resources import create_resources, plan_resources

PR_SET_PDEATHSIG = 1
EXIT_TIMEOUT_S = 2.0  # for what is left behind, at the very end


def main(
    target: str, descriptor: int, parent: int, spare: int = -1, log_level: str = "", log_format: str = "text"
) -> None:
    """descriptor: of the pipe. spare: the parent's descriptor of the place for an
    outcome that the pipe cannot take, or -1. log_level: empty: nobody has configured logs."""
    die_with_parent(parent)
    forks.install_fork_hooks()
    for number in forks.SHUTDOWN_SIGNALS:
        signal.signal(number, lambda _number, _frame: None)  # the worker decides; handlers' own children get defaults
    spare_path = f"/proc/{parent}/fd/{spare}"
    channel = WorkerPipe(descriptor, spare_path)
    with ExitStack() as stack, running_as_worker():
        try:
            if log_level:
                configure_logging(log_level, log_format)
                with suppress(OSError):  # Without shared memory, only failed attempts keep their last lines.
                    mirror_to(shared_log_buffer.RingWriter(spare_path).write)
                stack.enter_context(pinned_logger())
            loaded = load(target)
            names = plan_resources(loaded.handlers, loaded.resources).child
            values = create_resources(names, loaded.resources, stack)
        except TqError as error:
            channel.send([pipe_protocol.READY, build_error(type(error).__name__, error.message, "")])
            return
        except BaseException as error:  # noqa: BLE001 - users' code, as the frame: the worker logs what came
            channel.send([pipe_protocol.READY, outcome_of_error(error)[1][0]])
            return
        handlers = prepare_handlers(loaded.handlers, loaded.middleware, values, child=True)
        channel.send([pipe_protocol.READY, None])
        ChildRunner(channel, handlers).run()


def die_with_parent(parent: int) -> None:
    """Ask the kernel to kill this process when its parent dies; end now if it is dead already."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


class WorkerPipe:
    """The pipe to the worker. A handler may have closed it, and its number may be of something else by now."""

    def __init__(self, descriptor: int, spare: str) -> None:
        self._socket = socket.socket(fileno=os.dup2(descriptor, high_fd(0), inheritable=False))
        os.close(descriptor)
        self._socket.setblocking(True)  # whatever the default is, here or where it was made
        forks.close_on_fork(self._socket)
        self._inode = os.fstat(self._socket.fileno()).st_ino
        self._spare_path = spare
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

    def write_to_spare(self, fields: list[Any]) -> None:
        """The last word of this process, which the pipe cannot take."""
        try:
            with os.fdopen(os.open(self._spare_path, os.O_WRONLY), "wb") as file:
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


class ChildRunner:
    def __init__(self, channel: WorkerPipe, handlers: Handlers) -> None:
        self._pipe = channel
        self._handlers = handlers
        self._inbox: SimpleQueue[tuple[Handler, bytes, Context] | None] = SimpleQueue()
        self._main_thread_id = threading.get_ident()
        self._lock = threading.Lock()  # of the next three
        self._context: Context | None = None  # of the last job
        self._is_busy = False  # from the moment a job has come to its end
        self._is_in_handler = False
        self._checkpoint_callbacks: dict[int, CheckpointCallback] = {}  # by number
        self._page_callbacks: dict[int, PageCallback] = {}  # too
        self._step_callbacks: dict[tuple[int, int], Remembered] = {}  # by fence and number
        self.suspend_after_ms = 0  # a process is dear
        self.supports_steps = False  # as the worker says with each job
        self._clock = RealClock()
        self._progress_sender: ProgressSender | None = None

    def run(self) -> None:
        """Until the worker closes the stream while nothing runs."""
        threading.Thread(target=self._listen, name="tq-worker-pipe", daemon=True).start()
        kept = ChildProcessState()
        threads = threading.active_count() + 1  # and the one for progress
        while True:
            job = self._inbox.get()
            if job is None:
                return
            handler, payload, context = job
            said = STOPPED_OUTCOME
            try:
                with self._lock:
                    self._is_in_handler = not context.cancelled
                if self._is_in_handler:
                    said = invoke(handler, payload, context)
                self._leave_handler()
            except Stopped:
                self._leave_handler()  # it came between the handler and here; no second one does
            if said == STOPPED_OUTCOME and context.memory is not None:
                said = (STOPPED, context.memory.waits.children_to_cancel())
            kept.limits.restore()
            is_worn = kept.limits.is_unrestorable or has_too_many_leaks(threads)
            frame = [pipe_protocol.OUTCOME, context.fence, said[0], said[1], is_worn, *context.aside.observed_errors]
            try:
                self._pipe.send(frame)
            except OSError:
                self._pipe.write_to_spare(frame)
                return
            kept.restore()  # while the worker takes the outcome

    # ---- the handler's channel -----------------------------------------------------------------------

    def report_progress(self, context: Context) -> None:
        if self._progress_sender is None:
            self._progress_sender = ProgressSender(self._pipe.send)
            self._progress_sender.start()
        self._progress_sender.report_progress(context)

    def suspend(self, context: Context) -> None:
        """Its thread has raised Stopped already."""

    def save_checkpoint(self, context: Context, number: int, data: bytes | None, done: CheckpointCallback) -> None:
        self._checkpoint_callbacks[number] = done
        try:
            self._pipe.send([pipe_protocol.CHECKPOINT, context.fence, number, data])
        except OSError as error:
            self._checkpoint_callbacks.pop(number, None)
            done(BrokerUnavailable(f"cannot send the checkpoint to the worker's main process: {error}"))

    def exit_with_outcome(self, context: Context, said: AttemptOutcome) -> None:
        """End this process, whose handler does not end by itself: that is the outcome. Called on another thread."""
        with self._lock:
            if context is self._context and self._is_in_handler:
                frame = [pipe_protocol.OUTCOME, context.fence, said[0], said[1], True]
                try:
                    self._pipe.send(frame)
                except OSError:
                    self._pipe.write_to_spare(frame)
                os._exit(1)

    def _on_checkpoint_reply(self, number: int, error: list[Any] | None) -> None:
        done = self._checkpoint_callbacks.pop(number, None)
        if done is not None:
            done(None if error is None else from_wire(error))

    def append_steps(self, context: Context, number: int, rows: list[Row], done: Remembered) -> None:
        self._step_callbacks[context.fence, number] = done
        try:
            self._pipe.send([pipe_protocol.APPEND_STEPS, context.fence, number, rows])
        except OSError as error:
            self._step_callbacks.pop((context.fence, number), None)
            done(BrokerUnavailable(f"cannot send the step record to the worker's main process: {error}"))

    def _on_steps_stored(
        self, fence: int, number: int, time_ms: int, answers: list[Any], error: list[Any] | None
    ) -> None:
        done = self._step_callbacks.pop((fence, number), None)
        if done is not None:
            done((time_ms, answers) if error is None else from_wire(error))

    def now_ms(self) -> int:
        return self._clock.monotonic_ms()

    def fetch_page(
        self, context: Context, number: int, cursor: bytes, got: PageCallback, is_memory: bool = False
    ) -> None:
        self._page_callbacks[number] = got
        try:
            self._pipe.send([pipe_protocol.PAGE, context.fence, number, cursor, is_memory])
        except OSError as error:
            self._page_callbacks.pop(number, None)
            got(BrokerUnavailable(f"cannot request more results from the worker's main process: {error}"))

    def _on_page_reply(self, number: int, rows: Rows | None, cursor: bytes | None, error: list[Any] | None) -> None:
        got = self._page_callbacks.pop(number, None)
        if got is not None:
            got((rows, cursor) if error is None else from_wire(error))

    # ---- the end of a job, and orders ----------------------------------------------------------------

    def _leave_handler(self) -> None:
        """From here on no Stopped is raised in this thread."""
        with self._lock:
            self._is_in_handler = self._is_busy = False
            cancel_interrupt(self._main_thread_id)

    def _listen(self) -> None:
        unpacker = pipe_protocol.Unpacker()
        while True:
            data = self._pipe.receive()
            if data is None:
                return
            if not data:
                self._on_pipe_closed()
                return
            for frame in unpacker.feed(data):
                if frame[0] == pipe_protocol.STOP:
                    self._stop_handler(lost=frame[1])
                elif frame[0] == pipe_protocol.CHECKPOINT_REPLY:
                    self._on_checkpoint_reply(frame[1], frame[2])
                elif frame[0] == pipe_protocol.PAGE:
                    self._on_page_reply(*frame[1:])
                elif frame[0] == pipe_protocol.APPEND_STEPS:
                    self._on_steps_stored(*frame[1:])
                else:
                    self._on_run_frame(frame)

    def _on_pipe_closed(self) -> None:
        """The worker is gone, or does not want us any more: a running handler is lost."""
        with self._lock:
            if self._is_busy:
                os._exit(1)
        self._inbox.put(None)

    def _stop_handler(self, *, lost: bool) -> None:
        with self._lock:
            context = self._context
            if context is None or context.cancelled:
                return
            context.cancel(lost=lost)
            if self._is_in_handler:
                interrupt(self._main_thread_id)

    def _on_run_frame(self, frame: list[Any]) -> None:
        (
            _kind, id, type_, queue, attempt, crashes, fence, deadline, headers, payload, kept, content_type, inputs, order_key,
            max_attempts, remembered, self.supports_steps,
        ) = frame  # fmt: skip
        handler = self._handlers.get(type_)
        if handler is None:  # the module's handlers differ from process to process
            message = (
                f"the child process has no handler for {type_!r}. The module must register the same tasks every time "
                "it is imported."
            )
            said = build_failure("ConfigError", message, "")
            self._pipe.send([pipe_protocol.OUTCOME, fence, *said, False])
            return
        context = Context(
            id, type_, queue, attempt, crashes, fence, deadline, headers, kept, self, content_type,
            None if inputs is None else Inputs(inputs), order_key, max_attempts, handler.gives_up, remembered,
        )  # fmt: skip
        with self._lock:
            self._context = context
            self._step_callbacks.clear()
            self._is_busy = True
        self._inbox.put((handler, payload, context))


class ProgressSender(threading.Thread):
    """Sends the last word of progress, and then none for a while."""

    def __init__(self, send: Callable[[list[Any]], None], pause_s: float = limits.PROGRESS_MS / 1000) -> None:
        super().__init__(name="tq-worker-progress", daemon=True)
        self._send = send
        self._interval_s = pause_s
        self._context: Context | None = None
        self._has_progress = threading.Event()
        self._stopped = threading.Event()

    def report_progress(self, context: Context) -> None:
        self._context = context
        self._has_progress.set()

    def stop(self) -> None:
        """Soon."""
        self._stopped.set()
        self._has_progress.set()

    def run(self) -> None:
        while not self._stopped.is_set():
            self._has_progress.wait()
            self._has_progress.clear()  # before looking: who speaks after the look is heard again
            context = self._context
            if context is None or context.word is None:
                continue
            try:
                self._send([pipe_protocol.PROGRESS, context.fence, *context.word])
            except OSError:
                return  # the worker is gone
            self._stopped.wait(self._interval_s)


if __name__ == "__main__":
    spare_number = int(sys.argv[4]) if len(sys.argv) > 4 else -1
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), spare_number, *sys.argv[5:])
    telemetry.flush()
    # Python's own end lets pools of processes end, and what was registered with atexit. Threads
    # that handlers have left may keep it up.
    exit_timer = threading.Timer(EXIT_TIMEOUT_S, forks.exit_process, [None])
    exit_timer.daemon = True
    exit_timer.start()
