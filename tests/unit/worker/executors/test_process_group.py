"""The process group of a child process, when the worker runs in a terminal."""

import os
import subprocess
import sys

WORKER = """
import fcntl, os, termios
from tq.worker.executors.child_control import lead_new_group

fcntl.ioctl(0, termios.TIOCSCTTY, 0)
if not (child := os.fork()):
    lead_new_group()
    termios.tcsetattr(0, termios.TCSANOW, termios.tcgetattr(0))
    os._exit(os.getpgrp() != os.getpid())
print(os.waitpid(child, os.WUNTRACED)[1])
"""


def test_child_that_uses_the_terminal_is_not_stopped() -> None:
    controller, terminal = os.openpty()
    with open(controller), open(terminal):
        status = subprocess.check_output([sys.executable, "-c", WORKER], stdin=terminal, start_new_session=True)
    assert int(status) == 0
