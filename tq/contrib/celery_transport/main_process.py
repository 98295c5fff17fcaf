"""Celery's main process for ``tq worker --celery``. It sends Celery's worker signals and forks the task processes.

Celery imports an app once and then forks. Objects that ``worker_init`` receivers create therefore exist in every
process, a new process is ready immediately, and all processes share the imported code's memory. tq's worker has
threads, so it cannot fork safely. It forks once before it starts any thread, and that child is the main process.

The worker requests processes over a control socket. Each process has another socket, on which the main process reports
its exit code. The main process dies with the worker, and its children die with it.
"""

import errno
import json
import logging
import os
import signal
import socket
import struct
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

import billiard
from celery import Task, bootsteps, current_task, signals
from celery._state import _set_task_join_will_block
from celery.app import trace
from celery.app.defaults import DEFAULTS
from celery.apps import worker
from celery.concurrency.prefork import process_destructor, process_initializer
from celery.exceptions import WorkerLostError
from celery.utils.log import ColorFormatter
from celery.worker.control import Panel
from kombu.common import Broadcast
from kombu.exceptions import ChannelError, KombuError
from kombu.utils.imports import symbol_by_name

from tq import portability
from tq.attempt.forks import SHUTDOWN_SIGNALS
from tq.contrib.celery_transport import scheduled_runs
from tq.contrib.celery_transport.revoke import list_revoked_ids
from tq.errors import ConfigError, TqError
from tq.worker.executors import child
from tq.worker.executors.child import die_with_parent
from tq.worker.executors.child_control import EXIT_CODE, ForkedProcess
from tq.worker.process_state import telemetry

START: Final = "start"
READY: Final = "ready"
DRAINING: Final = "drains"
LOST: Final = "lost"
"""Messages from the worker: fork a process, all processes are ready, shutdown has begun, report a lost task. The worker
closes the socket when it exits."""
MESSAGE_LENGTH: Final = struct.Struct("!I")
"""The prefix of each message on the control socket. It is a byte stream, because macOS has no SOCK_SEQPACKET."""
REPORTERS_MAX: Final = 16
"""Limit on processes that report lost tasks concurrently."""
FORK_TIMEOUT_S: Final = 30.0
"""How long the worker waits for a new process. A ``worker_ready`` receiver may delay the main process."""


class WorkerLifecycle(worker.Worker):
    """The worker object that Celery's signal receivers get. It has no pool or consumer, because tq provides those."""

    class Blueprint(bootsteps.Blueprint):
        name = "tq"

        def __init__(self, steps: object = None, **kwargs: Any) -> None:
            super().__init__(**kwargs)

    def on_before_init(self, quiet: bool = False, **kwargs: Any) -> None:
        """Prepare Celery's task tracing and send ``celeryd_init``. Celery's worker constructor calls this first."""
        self.quiet = quiet
        trace.setup_worker_optimizations(self.app, self.hostname)
        signals.celeryd_init.send(sender=self.hostname, instance=self, conf=self.app.conf, options=kwargs)

    def setup_logging(self, colorize: bool | None = None) -> Any:
        """Set up logging as Celery does, but name the current task in the records of all loggers."""
        result = super().setup_logging(colorize)
        task_formatters = [
            handler.formatter for handler in logging.getLogger("celery.task").handlers if handler.formatter
        ]
        for handler in logging.getLogger().handlers if task_formatters else ():
            if isinstance(handler.formatter, ColorFormatter):
                handler.setFormatter(TaskAwareFormatter(handler.formatter, task_formatters[0]))
        return result

    def signal_setup(self) -> None:
        signals.celeryd_after_setup.send(sender=self.hostname, instance=self, conf=self.app.conf)

    def warn_about_extensions(self) -> None:
        for extension in list_ignored_extensions(self.app):
            logging.getLogger("tq.contrib.under_celery.runner").warning(
                "tq: `tq worker --celery` ignores %s. If you need it, run `celery worker` instead", extension
            )

    def signal_ready(self) -> None:
        signals.worker_ready.send(sender=self)

    def signal_draining(self) -> None:
        signals.worker_shutting_down.send(sender=self.hostname, sig="SIGTERM", how="Warm", exitcode=0)

    def signal_shutdown(self) -> None:
        self.app.loader.shutdown_worker()
        signals.worker_shutdown.send(sender=self)


class TaskAwareFormatter(logging.Formatter):
    """A log formatter that uses Celery's task format, which names the task, while a task is running."""

    def __init__(self, default_formatter: logging.Formatter, task_formatter: logging.Formatter) -> None:
        super().__init__()
        self._default_formatter = default_formatter
        self._task_formatter = task_formatter

    def format(self, record: logging.LogRecord) -> str:
        # Celery's own messages already name the task.
        uses_default = record.name.startswith("celery.") or not current_task
        return (self._default_formatter if uses_default else self._task_formatter).format(record)


class MainProcess:
    """The worker's handle on the main process."""

    def __init__(self, create_lifecycle: Callable[[], WorkerLifecycle]) -> None:
        """Fork the main process, which calls ``create_lifecycle``. Raises ConfigError if it fails to start."""
        parent_socket, child_socket = socket.socketpair()
        parent = os.getpid()
        # Flush before forking, so that buffered output is not written by both processes.
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        self.pid = os.fork()
        if self.pid == 0:
            parent_socket.close()
            _run_main_process(child_socket, parent, create_lifecycle)
        child_socket.close()
        self._socket = parent_socket
        self._send_lock = threading.Lock()  # Keeps messages from interleaving.
        self._ping_responder: PingResponder | None = None
        # The main process sends one byte once it has started. The stream ends instead if that process exits.
        if not parent_socket.recv(1):
            os.waitpid(self.pid, 0)
            raise ConfigError("Celery's main process failed to start. See the traceback above")
        parent_socket.settimeout(FORK_TIMEOUT_S)

    def start(self, arguments: Sequence[str], descriptors: Sequence[int]) -> ForkedProcess:
        """Ask Celery's main process to fork a task process, and return a handle for the new process.

        The task process receives ``arguments`` and the file ``descriptors``. The main process responds with the new
        process ID, and later writes the exit code to the socket pair that is created here. This implements
        ``tq.worker.executors.processes.ForkServer``.
        """
        parent_socket, child_socket = socket.socketpair()
        with child_socket:
            self._write_message([START, *arguments], [child_socket.fileno(), *descriptors])
            response = self._socket.recv(EXIT_CODE.size)
        if not response:
            parent_socket.close()
            raise BrokenPipeError(errno.EPIPE, "cannot start a task process: Celery's main process has exited")
        # The process ID arrives in the same integer format as an exit code.
        return ForkedProcess(EXIT_CODE.unpack(response)[0], parent_socket)

    def listen_for_commands(self, app: Any, node_name: str, terminate: Callable[[str], None]) -> None:
        """Arrange to handle pings and terminations once the worker is ready. See ``PingResponder``."""
        self._ping_responder = PingResponder(app, node_name, self._is_alive, terminate)

    def _is_alive(self) -> bool:
        return not portability.has_child_exited(self.pid)

    def on_worker_ready(self) -> None:
        """Make the main process send the ``worker_ready`` signal, and start responding to ``celery inspect ping``."""
        self._send(READY)
        if self._ping_responder is not None:
            self._ping_responder.start()

    def report_lost(self, text: str, monitor: Mapping[str, Any] | None) -> None:
        """Ask the main process to log that a task's process has died, with ``text`` as the reason.

        ``monitor`` identifies the Sentry cron monitor that tracks the task, if any. Its run is reported as failed.
        """
        self._send(LOST, text, monitor)

    def on_drain(self) -> None:
        self._send(DRAINING)

    def _send(self, command: str, *arguments: object) -> None:
        with suppress(OSError):  # The main process has exited.
            self._write_message([command, *arguments])

    def _write_message(self, message: list[object], descriptors: Sequence[int] = ()) -> None:
        """Send a length-prefixed JSON message and any file descriptors to the main process. Raises OSError."""
        body = json.dumps(message).encode()
        data = MESSAGE_LENGTH.pack(len(body)) + body
        with self._send_lock:
            sent = socket.send_fds(self._socket, [data], descriptors) if descriptors else 0
            if sent < len(data):
                self._socket.sendall(data[sent:])

    def close(self) -> None:
        """Stop responding to ``celery inspect ping``, make Celery's main process exit, and wait until it has exited.

        The task processes die with the main process, so call this only after they have exited.
        """
        if self._ping_responder is not None:
            self._ping_responder.stop()
        with self._socket, suppress(OSError):  # The main process may have exited already.
            self._socket.shutdown(socket.SHUT_WR)  # The end of the stream tells the main process to exit.
            self._socket.recv(1)  # This returns when the main process has closed its end.
        os.waitpid(self.pid, 0)


# ---- code that runs in the main process ----------------------------------------------------------------


def _run_main_process(control: socket.socket, parent: int, create_lifecycle: Callable[[], WorkerLifecycle]) -> NoReturn:
    """Run Celery's main process in this fork: send its signals, fork task processes on request, and exit.

    One byte on ``control`` tells the worker that startup succeeded.
    """
    code = 1
    try:
        die_with_parent(parent)
        for number in SHUTDOWN_SIGNALS:
            signal.signal(number, _ignore_signal)  # The worker decides when this process exits.
        lifecycle = create_lifecycle()
        lifecycle.signal_setup()
        lifecycle.warn_about_extensions()  # Signal receivers may have added some.
        control.send(b"\0")
        ForkLoop(control, lifecycle).run()
        lifecycle.signal_shutdown()
        code = 0
    finally:
        _exit_process(code)


def _exit_process(code: int) -> NoReturn:
    """Flush the output and end this forked process. With a nonzero ``code``, first print the current exception.

    A forked process inherits its parent's call stack, and must never return or raise into that code. Call this function
    in a ``finally`` block to guarantee that.
    """
    if code:
        traceback.print_exc()
    try:
        telemetry.flush()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
    finally:
        os._exit(code)


def _log_lost(text: str, monitor: Mapping[str, Any] | None) -> None:
    """Log that a task's process has died, and mark the task's Sentry cron ``monitor``, if any, as failed.

    The record uses Celery's logger, message and exception class, so that existing alerts and Sentry issues match it.
    """
    # Raise and catch the error, so that the log record has an exception with a traceback.
    try:
        raise WorkerLostError(f"Worker exited prematurely: {text}")
    except WorkerLostError as error:
        logging.getLogger("celery.worker.request").exception("Task handler raised error: %r", error)
    if monitor is not None:
        scheduled_runs.check_in(monitor, "error")


def _read_message(control: socket.socket) -> tuple[list[Any] | None, list[int]]:
    """Return the next length-prefixed JSON message and its file descriptors. The message is None at the end."""
    # A message has at most three file descriptors, which arrive with its first byte.
    start, descriptors, _flags, _address = socket.recv_fds(control, 1, 3)
    prefix = start + _read_exactly(control, MESSAGE_LENGTH.size - 1)
    if len(prefix) < MESSAGE_LENGTH.size:
        return None, descriptors
    (length,) = MESSAGE_LENGTH.unpack(prefix)
    body = _read_exactly(control, length)
    return json.loads(body) if len(body) == length else None, descriptors


def _read_exactly(sock: socket.socket, count: int) -> bytes:
    """Read ``count`` bytes from a blocking socket, or fewer if the stream ends first."""
    data = b""
    while len(data) < count and (part := sock.recv(count - len(data))):
        data += part
    return data


def _ignore_signal(_number: int, _frame: object) -> None: ...


class ForkLoop:
    """The main process's event loop, which forks task processes on request and reports their exit codes."""

    def __init__(self, control: socket.socket, lifecycle: WorkerLifecycle) -> None:
        self._control = control  # The socket on which tq's worker sends commands.
        self._lifecycle = lifecycle
        self._fork_count = 0
        self._lost_task_logger_pids: list[int] = []  # The short-lived forks that are logging a task whose process died.
        # The task processes, by pid. Each has the socket for its exit code, and descriptors to keep open until then.
        self._running: dict[int, list[int]] = {}

    def run(self) -> None:
        """Handle commands and collect exited child processes, until the worker closes the control socket.

        ``SIGCHLD`` writes a byte to a socket pair, so that one ``poll`` waits for both kinds of event. Before
        returning, this waits for the short-lived processes that are still reporting lost tasks.
        """
        signal_reader, signal_writer = socket.socketpair()
        for end in (signal_reader, signal_writer):
            end.setblocking(False)
        # Python writes the wakeup byte only for signals that have a handler, so install one that does nothing.
        signal.signal(signal.SIGCHLD, _ignore_signal)
        signal.set_wakeup_fd(signal_writer.fileno(), warn_on_full_buffer=False)
        poll = portability.new_poll()
        for end in (signal_reader, self._control):
            poll.register(end.fileno(), portability.POLLIN)
        while True:
            ready = [descriptor for descriptor, _ in poll.poll()]
            if signal_reader.fileno() in ready:
                signal_reader.recv(4096)
                self._reap()
            if self._control.fileno() in ready and not self._handle_command():
                break
        for pid in self._lost_task_logger_pids:
            os.waitpid(pid, 0)

    def _handle_command(self) -> bool:
        """Handle one command from the worker. Returns False if the worker has closed the socket.

        ``START`` forks a task process and responds with its process ID. ``READY`` sends Celery's signal that the worker
        is ready. ``LOST`` reports a task whose process died. The remaining command announces a graceful shutdown.
        """
        message, descriptors = _read_message(self._control)
        if message is None:
            return False
        command, *arguments = message
        if command == START:
            # The worker sent the socket on which it expects the exit code, its pipe to the new process, and optionally
            # a shared memory file.
            exit_code_socket, pipe, *shared_memory_fds = descriptors
            self._fork_count += 1
            main_pid, pid = os.getpid(), os.fork()
            if pid == 0:
                self._run_child(f"ForkPoolWorker-{self._fork_count}", main_pid, arguments, pipe, *shared_memory_fds)
            os.close(pipe)
            self._running[pid] = [exit_code_socket, *shared_memory_fds]
            # A process ID is sent in the same integer format as an exit code.
            self._control.send(EXIT_CODE.pack(pid))
        elif command == READY:
            self._lifecycle.signal_ready()
        elif command == LOST:
            self._report_lost(*arguments)
        else:
            self._lifecycle.signal_draining()
        return True

    def _report_lost(self, text: str, monitor: Mapping[str, Any] | None) -> None:
        """Log a task whose process died, and report it to Sentry, from a short-lived fork.

        If this process queued the telemetry events itself, every later fork would inherit them and send them again.
        """
        if len(self._lost_task_logger_pids) >= REPORTERS_MAX:
            os.waitpid(self._lost_task_logger_pids.pop(0), 0)
        main = os.getpid()
        try:
            pid = os.fork()
        except OSError:  # memory is short, which may be why the task was killed
            _log_lost(text, monitor)
            return
        if pid:
            self._lost_task_logger_pids.append(pid)
            return
        code = 1
        try:
            die_with_parent(main)
            _log_lost(text, monitor)
            code = 0
        finally:
            _exit_process(code)

    def _reap(self) -> None:
        """Collect the child processes that have exited, and send each task process's exit code to the worker."""
        # Some short-lived children only log a task whose process died. Keep those that are still running.
        self._lost_task_logger_pids = [pid for pid in self._lost_task_logger_pids if not os.waitpid(pid, os.WNOHANG)[0]]
        for pid in list(self._running):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                descriptors = self._running.pop(pid)
                exit_code_socket = descriptors[0]
                with suppress(OSError):
                    os.write(exit_code_socket, EXIT_CODE.pack(os.waitstatus_to_exitcode(status)))
                for descriptor in descriptors:
                    os.close(descriptor)

    def _run_child(
        self, name: str, parent_pid: int, arguments: list[str], pipe: int, shared_memory_fd: int = -1
    ) -> NoReturn:
        """Run tasks in a newly forked process, and then exit.

        ``pipe`` connects the process to the worker. ``shared_memory_fd`` is a file that the worker can still read if
        the process dies, or -1.
        """
        code = 1
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            self._control.close()
            for descriptors in self._running.values():
                for descriptor in descriptors:
                    os.close(descriptor)
            for module in (billiard, sys.modules["multiprocessing"]):
                module.current_process().name = name  # The name appears in log records.
            process_initializer(self._lifecycle.app, self._lifecycle.hostname)
            _set_task_join_will_block(False)  # tq's worker lets tasks wait for others
            app_path, *log_settings = arguments
            child.main(app_path, pipe, parent_pid, shared_memory_fd, *log_settings)
            process_destructor(os.getpid(), 0)
            code = 0
        finally:
            _exit_process(code)


# ---- Ignored extensions ----
# Finds the parts of a Celery app that only Celery's own worker uses, so that `tq worker --celery` can name them.

_SETTINGS: Final = (
    "worker_autoscaler",
    "worker_consumer",
    "worker_direct",
    "worker_max_memory_per_child",
    "worker_max_tasks_per_child",
    "worker_pool",
    "worker_send_task_events",
    "worker_state_db",
    "worker_timer",
)
_SIGNALS: Final = ("heartbeat_sent", "task_rejected", "task_unknown", "worker_before_create_process")


def list_ignored_extensions(app: Any) -> Iterator[str]:
    """Yield a description of each ignored extension."""
    for kind in ("worker", "consumer"):
        yield from sorted(f"the {kind} bootstep {getattr(step, 'name', step)}" for step in app.steps[kind])
    for name, task in sorted(app.tasks.items()):
        for attribute in ("Strategy", "Request"):
            if symbol_by_name(getattr(task, attribute)) is not symbol_by_name(getattr(Task, attribute)):
                yield f"the {attribute} of task {name}"
        if task.rate_limit and not name.startswith("celery."):
            yield f"the rate_limit of task {name}"
    for name, command in sorted(Panel.data.items()):
        if command.__module__ != Panel.__module__:
            yield f"the remote control command {name}"
    for queue in app.amqp.queues.values():
        if isinstance(queue, Broadcast):
            yield f"the broadcast queue {queue.alias}"
    for name in _SETTINGS:
        if app.conf.get(name) != DEFAULTS[name]:
            yield f"the setting {name}"
    for name in _SIGNALS:
        if getattr(signals, name).receivers:
            yield f"the receivers of the signal {name}"


# ---- Pings ----
# Responses to ``celery inspect ping`` and ``celery status`` for ``tq worker --celery``.
#
# The responder is a thread of the worker process, so it keeps responding while all slots are busy and during a graceful
# shutdown. It also receives ``revoke(terminate=True)``. Other remote control commands get no response.

POLL_S: Final = 0.2
RETRY_S: Final = 1.0
STOP_S: Final = 1.0

log = logging.getLogger("tq.contrib.under_celery.ping")  # logging configurations use this name


class PingResponder:
    """A node of the app's control mailbox that supports only ``ping`` and termination.

    Args:
        node_name: the name that ``--destination`` selects.
        is_healthy: pings get no response while this returns False.
        terminate: stops the task with this Celery ID, if this worker is running it.
    """

    def __init__(
        self, app: Any, node_name: str, is_healthy: Callable[[], bool], terminate: Callable[[str], None]
    ) -> None:
        self._terminate = terminate
        self._app = app
        self._node = app.control.mailbox.Node(node_name, handlers={"ping": _pong})
        self._is_healthy = is_healthy
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="tq-celery-ping", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join(STOP_S)

    def _run(self) -> None:
        """Respond to ``celery inspect ping`` until stopped, retrying after errors.

        Consecutive errors of the same type are logged only once.
        """
        logged_error_type = None
        while not self._stopped.is_set():
            try:
                self._serve()
            except (KombuError, ChannelError, TqError, OSError) as error:
                if type(error) is not logged_error_type:
                    logged_error_type = type(error)
                    log.warning("tq: cannot respond to `celery inspect ping`, retrying every second: %s", error)
                self._stopped.wait(RETRY_S)

    def _serve(self) -> None:
        with self._app.connection_for_read() as connection:
            self._node.channel = connection.channel()
            self._node.listen(callback=self._on_message).on_decode_error = _report_malformed
            while not self._stopped.is_set():
                with suppress(TimeoutError):
                    connection.drain_events(timeout=POLL_S)

    def _on_message(self, body: Any, message: Any) -> None:
        """Reply to a ping if the worker is healthy, and terminate revoked tasks. Ignore all other messages."""
        try:
            method = body["method"]
            if method == "ping" and self._app.conf.worker_enable_remote_control and self._is_healthy():
                self._node.handle_message(body, message)
            elif method == "terminate" or (method == "revoke" and body["arguments"].get("terminate")):
                for id in list_revoked_ids(body):
                    self._try_to_terminate(id)
        except (TypeError, ValueError, KeyError, AttributeError) as error:
            _report_malformed(message, error)

    def _try_to_terminate(self, id: str) -> None:
        try:
            self._terminate(id)
        except TqError as error:
            log.warning("tq: cannot terminate the revoked task %s. Stop it with `tq cancel`: %s", id, error)


def _report_malformed(_message: object, error: Exception) -> None:
    log.warning("tq: ignored a malformed remote control command: %r", error)


def _pong(_state: object, **_arguments: object) -> dict[str, str]:
    return {"ok": "pong"}
