"""The embedded apps of this process, and how a blocking caller opens and ends their runs."""

import weakref
from contextlib import ExitStack
from typing import Final

from tq import portability
from tq.app.embedded.interfaces import EmbeddableApp
from tq.app.embedded.run import EmbeddedRun
from tq.net.embedded.shared_broker import block_on
from tq.runtime.exit_hooks import call_before_exit

RUNS: Final[dict[EmbeddableApp, EmbeddedRun]] = {}
portability.call_in_forked_child(RUNS.clear)  # Threads do not survive a fork.


def open_run(run: EmbeddedRun, *, is_quiet: bool) -> None:
    try:
        block_on(run.open(uses_host_loop=False, is_quiet=is_quiet))
        block_on(run.start_worker())
    except BaseException:
        end_run(run)
        raise


def end_at_exit(run: EmbeddedRun) -> None:
    reference = weakref.ref(run)  # The hook cannot be removed, and must not keep a stopped app's resources in memory.

    def end() -> None:
        if (run := reference()) is not None:
            end_run(run)

    call_before_exit(end)


def end_run(run: EmbeddedRun) -> None:
    """End a run, or wait until another thread has done that. A signal handler may interrupt and repeat this call."""
    if RUNS.get(run.app) is not run:  # In a forked process, the lock may be held by a thread of the parent.
        return
    with run.end_lock, ExitStack() as stack:
        if run.is_ending:
            return
        run.is_ending = True
        stack.callback(RUNS.pop, run.app)
        stack.callback(block_on, run.close())
        block_on(run.stop_worker())
        if run.warns_about_leftovers:
            run.warn_about_unfinished_tasks()
