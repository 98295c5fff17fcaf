"""A thread that keeps a results file up to date, so that a copy of it is nearly complete if the process is killed.

The map's own thread cannot do that, because a generator of inputs may block it for any length of time. Reading the
inputs in another thread instead would break the cursors that are bound to theirs.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from typing import Final

from tq.app.map.backlog import Backlog
from tq.app.map.results_file import ResultsFile
from tq.calls.effects import run_effects
from tq.errors import TqError

SAVE_S: Final = 1.0
JOIN_S: Final = 0.1  # During an outage, the thread may be waiting for a broker. It cannot write to a closed file.


@contextmanager
def saving_regularly(backlog: Backlog, file: ResultsFile) -> Iterator[None]:
    stopped = threading.Event()
    thread = threading.Thread(
        target=copy_context().run, args=(_save, backlog, file, stopped), name="tq-map", daemon=True
    )
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(JOIN_S)


def _save(backlog: Backlog, file: ResultsFile, stopped: threading.Event) -> None:
    collections = None
    while not stopped.wait(SAVE_S):
        is_stalled, collections = collections == backlog.collections, backlog.collections
        with suppress(TqError):  # If the cause persists, the map's own thread reports it.
            file.try_checkpoint()
            if is_stalled:
                run_effects(backlog.store_completed())
                file.try_checkpoint()
