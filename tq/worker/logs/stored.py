"""Implements ``store_log=True``, which keeps the end of a task's log in a stored value (``tq/model/task_log.py``).

A value is already fenced, hidden with its queue and purged with its task. Each write replaces all of it, so a run first
reads any earlier lines, and writes nothing until it has them. The option wraps the handler, and replaces the attempt's
``LogCapture``, so that other tasks do not even check it.

The codec may be slow and may log, so neither a log call nor the worker's event loop encodes a running task's log. One
thread does, and hands it to the channel. The worker delays the write, but can still send it when a timeout is near
or the child process has crashed.

Rejected: a stream, which a restart loses and a purge does not erase, and rows of its own, which need a new log format.
"""

import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import Context
from typing import Any, Final

from tq import limits
from tq.attempt import forks
from tq.attempt.checkpoints import create_loop_event
from tq.attempt.log_capture import LogCapture
from tq.attempt.requests import READ_WAIT_MS, ReadLog, WriteLog
from tq.attempt.value_outbox import write_numbers
from tq.model import task_log
from tq.model.task_log import LOG_TYPE_PREFIX, LOG_VALUE, LogTail
from tq.model.value_record import ValueWrite, is_valid_write
from tq.observability import log_state
from tq.util.interrupt_safe import Event, new_lock
from tq.util.running_task import CURRENT_STEP, REPLAYED_STEP_LOG
from tq.util.warn_once import OnceLogger
from tq.worker.context import AttemptContext
from tq.worker.handlers import Function, Handler

LINES_MAX: Final = 200
FLUSH_S: Final = 0.1

_warnings: Final = OnceLogger("tq.worker")


class Flusher:
    """The logs that have new lines. A simulated worker calls ``flush`` itself, and a real one uses ``run_forever``."""

    def __init__(self) -> None:
        self._changed: dict[StoredLog, None] = {}
        self._has_changes = Event()

    def add(self, log: StoredLog) -> None:
        self._changed[log] = None
        self._has_changes.set()

    def flush(self) -> None:
        self._has_changes.clear()
        for log in list(self._changed):
            del self._changed[log]
            log.flush()

    def run_forever(self) -> None:
        while self._has_changes.wait():
            Event().wait(FLUSH_S)
            self.flush()


class _Shared:
    flusher: Flusher
    thread: threading.Thread | None = None


def start_flusher() -> Flusher:
    """Return this process's flusher, and start its thread unless that is running."""
    if _Shared.thread is None or not _Shared.thread.is_alive():  # A fork inherits no threads.
        _Shared.flusher = Flusher()
        _Shared.thread = threading.Thread(target=_Shared.flusher.run_forever, name="tq-task-logs", daemon=True)
        _Shared.thread.start()
    return _Shared.flusher


def storing_log(function: Function, handler: Handler, flusher: Flusher) -> Function:
    """Wrap ``function``, which is the handler's function inside its middleware, so that its lines are stored."""

    def run(payload: bytes, context: AttemptContext) -> Any:
        log, answered = StoredLog(context, handler.log_codec, flusher), Event()
        try:
            log.open(answered.set)
            answered.wait(READ_WAIT_MS / 1000)  # The worker ends this wait, unless its event loop is blocked.
            return function(payload, context)
        finally:
            log.close()

    async def arun(payload: bytes, context: AttemptContext) -> Any:
        log, (answered, post) = StoredLog(context, handler.log_codec, flusher), create_loop_event()

        def wake() -> None:
            with suppress(RuntimeError):  # The event loop has closed, so nothing is waiting.
                post(answered.set)

        try:
            log.open(wake)
            await answered.wait()
            return await function(payload, context)
        finally:
            log.close()

    return arun if handler.is_async else run


class StoredLog(LogCapture):
    """The lines of one run, which are appended to those of the earlier runs. Any thread may log or flush."""

    is_stored = True

    def __init__(self, context: AttemptContext, codec: Any, flusher: Flusher) -> None:
        super().__init__()
        assert context.channel is not None
        self._context, self._channel, self._codec, self._flusher = context, context.channel, codec, flusher
        self._stored_rows: list[list[Any]] | None = None  # The broker's response to the read.
        self._earlier: LogTail | None = None  # That response, once it is decoded.
        self._lock = new_lock()  # Guards the next two attributes.
        self._lines: deque[str] = deque(maxlen=LINES_MAX)
        self._line_count = 0
        self._flushed_count = 0
        self._is_closed = False

    def open(self, on_ready: Callable[[], None]) -> None:
        """Start capturing and request the earlier lines. ``on_ready`` is called when the task should start."""
        state = self._context.side_state
        state.log_capture = self
        state.value_names += (LOG_VALUE,)

        def on_read(rows: object) -> None:
            if isinstance(rows, list):
                self._stored_rows = rows
                if self._line_count:
                    self._flusher.add(self)
            on_ready()

        if state.may_have_log:
            self._channel.send(self._context, ReadLog(), on_read)
        else:
            on_read([])

    def keep(self, now_ms: int, fields: Mapping[str, Any]) -> str:
        text = super().keep(now_ms, fields)
        if not (self._is_closed or forks.is_forked() or self._is_replayed()):
            lines = text.encode(errors="replace").decode().split("\n")  # Codecs reject lone surrogates.
            with self._lock:
                self._lines.extend(lines)
                self._line_count += len(lines)
            self._flusher.add(self)
        return text

    def _is_replayed(self) -> bool:
        """Return whether another run logs the current line too.

        That applies only to a durable task's function. Steps, middleware and plain tasks really run each time. A
        ``finally`` block that runs because the task is suspended or paused runs again at its real end.
        """
        step_log = self._context.step_log
        if step_log is None or CURRENT_STEP.get() is not None or self._context.codec is None:
            return False
        own: Any = REPLAYED_STEP_LOG.get()
        if own is not None and (own.is_stopping or own.is_repeating):
            return True
        return (step_log.is_durable or step_log.is_dry_run) and (
            step_log.is_rerun or step_log.sequencer.has_undelivered_outcomes
        )

    def flush(self) -> None:
        """Hand the log to the worker, if it has new lines."""
        if not self._is_closed:
            Context().run(self._send, is_last=False)  # The codec's own log lines belong to no task.

    def close(self) -> None:
        """Stop capturing, and have the log written before the attempt's outcome."""
        if forks.is_forked():
            return
        log_state.flush_printed()
        self._is_closed = True
        Context().run(self._send, is_last=True)
        if self._line_count and self._stored_rows is None:
            self.warn("its earlier lines could not be read before the run ended")

    def _send(self, *, is_last: bool) -> None:
        with self._lock:  # The number is taken here, so that a write with more lines has a higher one.
            number, count, lines = next(write_numbers), self._line_count, list(self._lines)
        write = None
        if count > self._flushed_count:
            try:
                write = self._build_write(number, count, lines)
            except Exception as error:  # noqa: BLE001 - a codec may raise anything, and must not fail the task
                self.warn(f"its codec raised {type(error).__name__}")  # The message could quote a secret line.
        if write is not None or (is_last and self._flushed_count):
            self._channel.send(self._context, WriteLog(write, is_last))
        if write is not None:
            self._flushed_count = count

    def _build_write(self, number: int, count: int, lines: list[str]) -> ValueWrite | None:
        """Encode as many of the last lines as fit. ``count`` includes this run's lines that precede ``lines``."""
        earlier = self._earlier = self._earlier or self._decode_earlier()
        if earlier is None:
            return None
        count += earlier.dropped + len(earlier.lines)
        lines = [*earlier.lines, *lines][-LINES_MAX:]
        while lines:
            content_type, data = self._codec.encode(task_log.to_text(count - len(lines), lines), str)
            write = ValueWrite(number, LOG_VALUE, LOG_TYPE_PREFIX + content_type, data)
            if is_valid_write(list(write)):
                return write
            fitting = len(lines) * limits.VALUE_BYTES_MAX // max(1, len(data))
            lines = lines[len(lines) - fitting :] if fitting < len(lines) else []
        self.warn("its codec's output or content type exceeds the limits for a stored value")
        return None

    def _decode_earlier(self) -> LogTail | None:
        """Return the earlier runs' lines, or None if a write could destroy something."""
        if self._stored_rows is None:
            return None
        for _name, _version, content_type, data in self._stored_rows:
            if task_log.is_log(content_type):
                return task_log.decode_log(self._codec, data, content_type)
            self.warn(f"the task set its own value {LOG_VALUE!r} before it had `store_log=True`")
            return None
        return LogTail(0, [])

    def warn(self, reason: str) -> None:
        """Report that lines are missing, once for each task type and reason."""
        context = self._context
        message = "tq: could not store the log of task %s (%s): %s"
        Context().run(_warnings.warn, (context.type, reason), message, context.id, context.type, reason)
