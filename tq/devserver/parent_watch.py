"""What the children of ``tq dev`` do first: see to it that none of them outlives it.

Each has a pipe of the parent's that nobody writes to. It ends when the parent ends, however that comes about (kill -9
too), and then this process is told to stop as by SIGTERM. Its number stands in the command line, because a worker that
begins anew (``exec``) watches it again. It is not standard input, from which a handler may read. The kernel's "die with
your parent" would not do: it means the thread that spawned, and trio spawns on one that does not last.
"""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import threading

TEMPORARY_DIRECTORY_VARIABLE = "TQ_DEV_TEMPORARY"
"""Names a folder in the environment of the child that lives in it. The parent
removes it, this child if the parent cannot."""


def bootstrap_code(pipe: int) -> str:
    """For ``python -c``: the program ``tq``, as a child that has this end of a pipe."""
    return f"from tq.devserver.parent_watch import watch_parent; watch_parent({pipe}); from tq.cli.main import main; main()"


def watch_parent(pipe: int) -> None:
    """From now on, stop when the parent ends."""
    threading.Thread(target=_terminate_on_parent_exit, args=(pipe,), name="tq-dev-parent", daemon=True).start()


def _terminate_on_parent_exit(pipe: int) -> None:
    os.read(pipe, 1)
    folder = os.environ.get(TEMPORARY_DIRECTORY_VARIABLE)
    if folder is not None:
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
    os.kill(os.getpid(), signal.SIGTERM)
