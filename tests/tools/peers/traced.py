"""Runs the ``tq`` command, and records every thread's calls of tq's functions between two signals.

The signals are those of ``profiled``. Each is confirmed with a line of JSON on the pipe ``PEERS_COUNTS``, which lists
the calls that were recorded.
"""

import _thread
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import attrs

import tq
from tests.tools.peers.profiled import START, STOP
from tq.cli.main import main

PACKAGE = str(Path(tq.__file__).parent) + os.sep
PERIODIC_FUNCTIONS = frozenset({"tick_loop", "Watchdog.poll", "Watchdog._on_answered"})
"""Timers run these whether or not there is a task, so they and their callees are not recorded."""


@attrs.define
class Call:
    """A call of one of tq's functions, or the resumption of a generator or coroutine.

    Attributes:
        cause_s: When the thread's outermost call in tq began. Work that follows a response thus belongs to the same
            task, even if the client has already sent the next one.
        instructions: The bytecode instructions of this call, without those of its callees.
    """

    cause_s: float
    file: str
    function: str
    is_periodic: bool
    instructions: int = 0


class Recorder:
    def __init__(self) -> None:
        self._calls: list[Call] | None = None
        self._threads = threading.local()

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Trace this thread, and the threads that start within the block."""
        sys._getframe().f_trace_opcodes = True  # Python 3.12 reports instructions only if this precedes `settrace`.
        start_thread = _thread.start_new_thread  # The client starts its I/O thread without `threading`.

        def run_traced(function: Callable[..., object], arguments: tuple[object, ...]) -> None:
            sys.settrace(self._on_call)
            function(*arguments)

        _thread.start_new_thread = lambda function, arguments: start_thread(run_traced, (function, arguments))
        threading.settrace(self._on_call)
        sys.settrace(self._on_call)
        try:
            yield
        finally:
            sys.settrace(None)
            threading.settrace(None)
            _thread.start_new_thread = start_thread

    def start(self) -> None:
        self._calls = []

    def stop(self) -> list[Call]:
        calls, self._calls = self._calls or [], None
        return [call for call in calls if not call.is_periodic]

    def _on_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        calls, code = self._calls, frame.f_code
        if calls is None or not code.co_filename.startswith(PACKAGE):
            return None
        callers: list[Call] = vars(self._threads).setdefault("callers", [])
        call = Call(
            cause_s=callers[0].cause_s if callers else time.monotonic(),
            file=code.co_filename.removeprefix(PACKAGE),
            function=code.co_qualname,
            is_periodic=code.co_qualname in PERIODIC_FUNCTIONS or (bool(callers) and callers[-1].is_periodic),
        )
        calls.append(call)
        callers.append(call)

        def on_event(_frame: FrameType, event: str, _argument: object) -> Any:
            if event == "opcode":
                call.instructions += 1
            elif event == "return" and callers and callers[-1] is call:
                callers.pop()
            return on_event

        frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = on_event, False, True
        return on_event


def install_handlers(recorder: Recorder) -> None:
    def handle(number: int, _frame: object) -> None:
        calls = recorder.stop()
        with open(os.environ["PEERS_COUNTS"], "w") as pipe:
            print(json.dumps([attrs.astuple(call) for call in calls]), file=pipe)
        if number == START:
            recorder.start()

    signal.signal(START, handle)
    signal.signal(STOP, handle)


if __name__ == "__main__":
    install_handlers(recorder := Recorder())
    with recorder.installed():
        sys.exit(main())
