"""The worker's own logger.

The application may configure structlog for its own lines. The worker's lines keep their original configuration.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partialmethod
from typing import Any

lazy import structlog

from tq.attempt.info import AttemptInfo
from tq.observability.log_format import indent, safe_repr
from tq.util.redact import mask_secrets

LOGGER_NAME = "tq.worker"
FAILED_EVENT = "attempt failed"

_summaries: list[Callable[[str, str], bool]] = []


class _State:
    log: Any = None


def get_log() -> Any:
    """Return the worker's own logger.

    Inside a ``pinned_logger`` block, this is a saved logger that the application's logging configuration cannot change.
    """
    return _get_structlog_logger() if _State.log is None else _State.log


@contextmanager
def pinned_logger(log: Any = None) -> Iterator[None]:
    """Pin the worker's logger to ``log`` or to the current structlog configuration, which the app may then change."""
    # A structlog logger normally reads the configuration lazily. ``bind`` returns one with the current configuration.
    previous, _State.log = _State.log, _get_structlog_logger().bind() if log is None else log
    try:
        yield
    finally:
        _State.log = previous


class HostLogger:
    """An embedded worker's logger, which has structlog's interface and writes to the host's ``logging``."""

    def _write(self, level: int, event: str, /, *, exc_info: Any = None, exception: str = "", **fields: Any) -> None:
        logger = logging.getLogger(LOGGER_NAME)
        level = logging.DEBUG if _is_summarized(event, fields) else level
        if logger.isEnabledFor(level):
            details = "".join(f" {name}={safe_repr(value)}" for name, value in fields.items())
            below = f"\n{exception.rstrip()}" if exception else ""
            # The event is part of the template, because error trackers group records by it.
            template = f"tq: {event.replace('%', '%%')}%s"
            logger.log(level, template, mask_secrets(indent(details + below)), exc_info=exc_info)

    debug = partialmethod(_write, logging.DEBUG)
    info = partialmethod(_write, logging.INFO)
    warning = partialmethod(_write, logging.WARNING)
    error = partialmethod(_write, logging.ERROR)
    exception = partialmethod(_write, logging.ERROR, exc_info=True)


@contextmanager
def summarizing_retries(covers: Callable[[str, str], bool]) -> Iterator[None]:
    """Make an embedded worker log a retried failure at debug level if ``covers(task ID, error type)`` is true."""
    _summaries.append(covers)
    try:
        yield
    finally:
        _summaries.remove(covers)


def _is_summarized(event: str, fields: Mapping[str, Any]) -> bool:
    is_retried = event == FAILED_EVENT and fields.get("state") != "dead"
    return is_retried and any(covers(fields["id"], fields["error"].partition(":")[0]) for covers in _summaries.copy())


def _get_structlog_logger() -> Any:

    return structlog.get_logger(LOGGER_NAME)


def warn(context: AttemptInfo, event: str, **fields: object) -> None:
    """Log a warning about the running task."""
    get_log().warning(event, task_id=context.id, type=context.type, **fields)
