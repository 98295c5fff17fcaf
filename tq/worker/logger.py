"""The worker's own logger.

The application may configure structlog for its own lines. The worker's lines keep their original configuration.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

LOGGER_NAME = "tq.worker"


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


def _get_structlog_logger() -> Any:
    import structlog  # An embedded worker pins another logger, and does not need this package.

    return structlog.get_logger(LOGGER_NAME)
