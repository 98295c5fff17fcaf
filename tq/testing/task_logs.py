"""Captures the lines of tasks with ``store_log=True`` in a simulation, in the form that ``tq worker`` would store."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tq.attempt.logger import LOGGER_NAME
from tq.observability.log_format import Values
from tq.worker.context import CURRENT
from tq.worker.logs import capture
from tq.worker.logs.redaction import LogCall


class _SilentConsole(capture.Output):
    has_console = True

    def covers(self, logger_name: str) -> bool:
        context = CURRENT.get(None)
        lines = None if context is None else context.log_capture
        # A waiting handler drives the simulation, so the worker's warnings about other tasks appear in its context.
        return lines is not None and lines.is_stored and logger_name != LOGGER_NAME

    def ignores(self, handler: logging.Handler) -> bool:
        """Also ignore pytest's handlers, which do not exist in production."""
        return super().ignores(handler) or type(handler).__module__.startswith("_pytest.")

    def finish(self, call: LogCall, record: logging.LogRecord, last_resort: logging.Handler | None) -> Values | None:
        if last_resort is not None and record.levelno >= last_resort.level:
            last_resort.handle(record)
        if not self.covers(record.name):
            return None
        return self.finish_with_console(call, record, is_unhandled=last_resort is not None)


@contextmanager
def capturing_task_logs() -> Iterator[None]:
    """Capture inside the block. As in ``tq worker``, the root logger's default level becomes ``INFO``."""
    with ExitStack() as stack, capture.capturing(_SilentConsole()):
        if logging.root.level == logging.WARNING:
            logging.root.setLevel(logging.INFO)
            stack.callback(logging.root.setLevel, logging.WARNING)
        yield
