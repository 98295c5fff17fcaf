"""The worker's crash report must not disturb a runtime that handles fatal signals itself."""

import subprocess
import sys

PROGRAM = """
import ctypes, signal
from tq.worker.process_state.exits import print_stack_on_crash

libc = ctypes.CDLL(None)
libc.signal(signal.SIGSEGV, libc.getpid)
print_stack_on_crash()
signal.raise_signal(signal.SIGSEGV)
"""


def test_native_handler_is_kept() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (0, b"")
