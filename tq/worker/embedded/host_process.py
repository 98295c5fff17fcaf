"""The process-wide changes that embedded workers need. They are undone when the last worker has stopped."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from tq.attempt import forks
from tq.attempt.logger import HostLogger, pinned_logger
from tq.runtime.startup import probe_capabilities
from tq.runtime.trio_order import fifo_scheduling
from tq.util.host_process import mark_as_host
from tq.worker.context import CURRENT
from tq.worker.logs import capture
from tq.worker.logs.warnings import warn_missing_capability
from tq.worker.process_state.threads import isolate_new_threads
from tq.worker.programs.tracking import track_programs


class _State:
    lock: Final = threading.Lock()
    changes: Final = ExitStack()
    workers = 0


@contextmanager
def adapt_host_process() -> Iterator[None]:
    with _State.lock:
        if not _State.workers:
            _apply(_State.changes)
        _State.workers += 1
    try:
        yield
    finally:
        with _State.lock:
            _State.workers -= 1
            if not _State.workers:
                _State.changes.close()


def _apply(changes: ExitStack) -> None:
    changes.enter_context(pinned_logger(HostLogger()))
    probe_capabilities(warn_missing_capability)
    forks.install_fork_hooks(is_host_fork=lambda: CURRENT.get(None) is None)
    for change in (mark_as_host, fifo_scheduling, isolate_new_threads, track_programs):
        changes.enter_context(change())
    changes.enter_context(capture.capturing(capture.Output()))
