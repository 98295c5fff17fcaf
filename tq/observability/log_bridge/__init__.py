"""The application's logging inside a worker, however and whenever the application configures it.

Each line appears in the worker's log once. It is counted, and kept for the attempt's error, only after the
application's levels, filters, formatters and processors have seen it. A log call never raises.

``stdlib_hooks.py`` does this for ``logging`` and ``structlog_hooks.py`` for structlog.

Rejected: replacing the application's handlers, as Celery does, because programs may parse the format that it chose; a
handler of our own on the root logger, because the next ``dictConfig`` removes it.
"""

from __future__ import annotations

import logging

from tq.observability import log_setup
from tq.observability.log_bridge import stdlib_hooks, structlog_hooks
from tq.observability.log_bridge.hook_base import Keep, WorkerCallbacks


def install(level: str, admit: log_setup.LineFilter, keep: Keep = lambda _values: None) -> None:
    """Hook into ``logging`` and structlog, so that the application's log lines reach the worker's log.

    Call this after ``log_setup.configure`` and before the application is imported.

    Args:
        level: The root logger's level, until the application sets its own.
        admit: Called before a line is written to the worker's log. Returning False drops the line.
        keep: Collects a task's last log lines, which the worker attaches to the task's error if the attempt fails. It
            also receives the lines that ``admit`` dropped.
    """
    root = logging.getLogger()
    # No handlers and the default level, WARNING, mean that nothing has configured logging yet.
    if not root.handlers and root.level == logging.WARNING:
        root.setLevel(log_setup.LEVELS[level])
    WorkerCallbacks.passes_rate_limit, WorkerCallbacks.keep_for_error = admit, keep
    stdlib_hooks.install()
    structlog_hooks.install()
