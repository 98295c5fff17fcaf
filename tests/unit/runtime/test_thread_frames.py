"""Inspecting the stacks of other threads while the garbage collector is due."""

import subprocess
import sys

PROGRAM = """
import faulthandler, gc, threading
from tq.runtime.frames import thread_frames

thread_frames()  # The first call runs the capability's probe.
start, started = threading.Event(), threading.Event()

def start_thread():
    start.wait()
    threading.Thread(target=started.set).start()

class Garbage:
    def __del__(self):
        start.set()
        started.wait(1)  # Any Python code can release the GIL.

for function in [start_thread, *[threading.Event().wait] * 50]:
    threading.Thread(target=function, daemon=True).start()
faulthandler.dump_traceback_later(10, exit=True)
gc.collect()
garbage = Garbage()
garbage.cycle = garbage
del garbage
gc.set_threshold(25)  # The frame objects of the 50 threads exceed this.
thread_frames()
"""


def test_finalizer_cannot_deadlock_with_a_starting_thread() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr[-2_000:]
