"""Finds the standard library's process-wide locks that a worker needs in order to log and to start threads.

All of them are reentrant, so an interrupted thread can release those that it still owns.
"""

import logging
import threading
from typing import Any


def standard_locks() -> list[threading.RLock]:
    """Return the locks of ``logging``, of each of its handlers, and of the table of threads."""
    handlers = [reference() for reference in list(vars(logging)["_handlerList"])]
    # `dictConfig` empties that list, although loggers that it does not name keep their handlers.
    for logger in [logging.root, *logging.root.manager.loggerDict.copy().values()]:
        handlers += getattr(logger, "handlers", ())
    locks: list[Any] = [vars(logging)["_lock"], vars(threading)["_active_limbo_lock"]]
    locks += [getattr(handler, "lock", None) for handler in handlers]
    # A handler may have replaced its lock with one that has no owner.
    return [lock for lock in locks if type(lock) is type(threading.RLock())]
