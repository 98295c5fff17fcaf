"""The application's logging inside a worker, however and whenever the application configures it.

Each line appears in the worker's log once. It is counted, and kept for the attempt's error, only after the
application's levels, filters, formatters and processors have seen it. A log call never raises.

``records.py`` does this for ``logging`` and ``structured.py`` for structlog.

Rejected: replacing the application's handlers, as Celery does, because programs may parse the format that it chose; a
handler of our own on the root logger, because the next ``dictConfig`` removes it.
"""

from __future__ import annotations

import logging

from tq import logs
from tq.user_logging import records, structured
from tq.user_logging.listener import Keep, Listener


def hear(level: str, admit: logs.Heard, keep: Keep = lambda _values: None) -> None:
    """Start observing. Call it after ``logs.configure`` and before the application is imported.

    Args:
        level: the root logger's level, until the application sets its own.
        admit: called before a line is written to the worker's log. Returning False drops the line.
        keep: called with each line that may be stored with an error, also if ``admit`` dropped it.
    """
    root = logging.getLogger()
    if not root.handlers and root.level == logging.WARNING:
        root.setLevel(logs.LEVELS[level])
    Listener.admit, Listener.keep = admit, keep
    records.install()
    structured.install()
