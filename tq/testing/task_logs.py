"""Captures the lines of tasks with ``store_log=True`` in a simulation, without the hooks of a real worker."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tq.attempt.logger import LOGGER_NAME
from tq.observability.log_format import values_of
from tq.worker.context import CURRENT
from tq.worker.stored_log import StoredLog


class _TaskLineHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        context = CURRENT.get(None)
        # A waiting handler drives the simulation, so the worker's warnings about other tasks appear in its context.
        if context is not None and isinstance(context.log_capture, StoredLog) and record.name != LOGGER_NAME:
            assert context.channel is not None
            try:
                context.log_capture.keep(context.channel.wall_ms(), values_of(record))
            except Exception:  # noqa: BLE001 - a log call cannot fail its task
                self.handleError(record)
        fallback = logging.lastResort  # `logging` no longer uses it, because this handler exists.
        if fallback is not None and record.levelno >= fallback.level and self._is_only_handler(record):
            fallback.handle(record)

    def _is_only_handler(self, record: logging.LogRecord) -> bool:
        logger = logging.getLogger(record.name)
        while not logger.handlers and logger.parent is not None:
            logger = logger.parent
        return logger.handlers == [self]


@contextmanager
def capturing_task_logs() -> Iterator[None]:
    """Capture the lines that reach the root logger. As in a real worker, its default level becomes ``INFO``."""
    root = logging.getLogger()
    with ExitStack() as stack:
        if not any(isinstance(handler, _TaskLineHandler) for handler in root.handlers):
            root.addHandler(handler := _TaskLineHandler())
            stack.callback(root.removeHandler, handler)
            if root.level == logging.WARNING:
                root.setLevel(logging.INFO)
                stack.callback(root.setLevel, logging.WARNING)
        yield
