"""The guard against calls that would terminate the worker."""

import os
import subprocess
import sys
from contextvars import copy_context
from typing import Any

import pytest

from tests.unit.worker.jobs import create_context
from tq.worker.context import CURRENT
from tq.worker.process_state import exits


@pytest.mark.parametrize(
    ("call", "name"),
    [
        (lambda: os._exit(3), "_exit"),
        (lambda: os.abort(), "abort"),
        (lambda: os.execvp("/true", ["true"]), "execv"),
        (lambda: os.execle("/true", "true", {}), "execve"),
    ],
)
def test_exit_functions_raise_in_handlers(monkeypatch: pytest.MonkeyPatch, call: Any, name: str) -> None:
    called: list[str] = []
    monkeypatch.setattr(os, name, lambda *_arguments: called.append(name))
    variables = copy_context()
    variables.run(CURRENT.set, create_context())
    with exits.guard_exit_calls():
        with pytest.raises(SystemExit, match=rf'os\.{name}\(\).*executor="process"'):
            variables.run(call)
        assert called == []
        call()
        assert called == [name], "who is no handler knows what he does"
    variables.run(call)
    assert called == [name] * 2


# ---- Fatal signals ----
# The worker's crash report must not disturb a runtime that handles fatal signals itself.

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
