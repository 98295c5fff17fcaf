"""The state that a child process restores between tasks. Each check runs in its own process."""

import subprocess
import sys

RESTORED = """
import contextvars, decimal, gc, logging, os, signal, sys, tempfile, time
from tq.worker.process_state.restore import ChildProcessState

def read():
    return {
        "precision": decimal.getcontext().prec, "gc": (gc.isenabled(), gc.get_threshold()), "zone": time.tzname,
        "logging": logging.getLogger("a").isEnabledFor(logging.ERROR), "argv": list(sys.argv), "tmp": tempfile.tempdir,
        "mask": signal.pthread_sigmask(signal.SIG_BLOCK, ()), "handler": signal.getsignal(signal.SIGQUIT),
        "timer": signal.getitimer(signal.ITIMER_PROF), "digits": sys.get_int_max_str_digits(), "hook": sys.getprofile(),
    }

def task():
    decimal.getcontext().prec = 3
    gc.disable(), gc.set_threshold(1), logging.disable(), sys.argv.append("--force"), tempfile.gettempdir()
    os.environ["TZ"] = "XYZ-9"
    time.tzset(), sys.set_int_max_str_digits(0), sys.setprofile(lambda *event: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM]), signal.signal(signal.SIGQUIT, print)
    signal.setitimer(signal.ITIMER_PROF, 100)
    assert not [name for name, value in read().items() if value == before[name]]

before, state = read(), ChildProcessState()
for _ in range(2):
    contextvars.copy_context().run(task)
    state.limits.restore(), state.restore()
    assert read() == before, read()
    assert not state.limits.is_unrestorable
os.nice(1)
state.limits.restore()
assert state.limits.is_unrestorable or os.nice(0) == 19
"""


def test_settings_are_restored_and_a_lower_priority_replaces_the_child():
    result = subprocess.run([sys.executable, "-c", RESTORED], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
