"""Makes the subprocesses of ``tq dev`` exit when it does.

Each subprocess inherits the read end of a pipe that is never written to. The pipe closes when the parent exits, even by
SIGKILL, and the subprocess then sends itself SIGTERM. The descriptor number is part of the command line, so that a
worker which restarts with ``exec`` watches it again.

Standard input is not used because handlers may read from it, and only Linux has ``PR_SET_PDEATHSIG``.
"""

import atexit
import os
import shutil
import signal
import threading

TEMPORARY_DIRECTORY_VARIABLE = "TQ_DEV_TEMPORARY"
"""The environment variable with a broker's temporary directory, which the broker removes if the parent dies."""


def bootstrap_code(pipe_fd: int) -> str:
    """Return code for ``python -c`` that watches the pipe and then runs the ``tq`` command."""
    return (
        f"from tq.devserver.parent_watch import watch_parent; watch_parent({pipe_fd}); "
        "from tq.cli.main import main; main()"
    )


def watch_parent(pipe_fd: int) -> None:
    """Start a thread that terminates this process when the pipe closes."""
    threading.Thread(target=_terminate_on_parent_exit, args=(pipe_fd,), name="tq-dev-parent", daemon=True).start()


def _terminate_on_parent_exit(pipe_fd: int) -> None:
    """Block until the parent's end of the pipe closes, and then send this process SIGTERM.

    The parent can no longer delete the temporary data directory, so this process does that when it exits.
    """
    os.read(pipe_fd, 1)
    directory = os.environ.get(TEMPORARY_DIRECTORY_VARIABLE)
    if directory is not None:
        atexit.register(shutil.rmtree, directory, ignore_errors=True)
    os.kill(os.getpid(), signal.SIGTERM)
