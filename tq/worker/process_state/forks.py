"""What becomes of a copy of this process that a handler makes with ``fork``.

Theory. The copy has the thread that forked, and the descriptors of all: of the worker's connections, of the pipe to its
parent, of the event loops. It may do the handler's work. It must never speak for the worker: its word would be taken as
the answer to the parent's task, or to the next one. So in the copy, before anything of the handler runs on,
- what is ``private`` is closed, which leaves the parent's ends open;
- signals have their defaults again, so that it can be stopped;
- it ends where it comes back from the handler (``leave``), as a program ends there: with its exit code, or its
  traceback; in a thread of a pool, which would wait for its next job for ever, where it has done this one;
- an event loop does not take another step, since its selector is shared with the parent.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
import weakref
from concurrent.futures import Future
from types import FrameType
from typing import Any, Final, Protocol

SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    *([] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]),
)
"""That stop a worker. The last one comes when its terminal is closed, unless it was started with nohup."""
LOOP: Final = (
    "tq: terminating a process that an async handler forked, because it returned to the worker's event loop. Use "
    "`subprocess` instead, or call `os._exit()` in the forked process before it awaits anything.\n"
)


class Closable(Protocol):
    def close(self) -> None: ...


class _State:
    is_guarded = False
    is_copy = False
    private: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
    masks: Final[dict[int, Any]] = {}  # of signals, by thread that forks
    loops: Final[dict[int, Any]] = {}  # of asyncio, by thread


def guard() -> None:
    """This process is a worker, or a child of one: its copies are not. Who only
    uses the library may fork as he likes."""
    if not _State.is_guarded:
        os.register_at_fork(before=_hold_signals, after_in_parent=_release_signals, after_in_child=_in_copy)
    _State.is_guarded = True
    _State.is_copy = False


def is_copy() -> bool:
    return _State.is_copy


def private(one: Closable) -> None:
    """Close it in copies, as long as it lives here."""
    _State.private.add(one)


def runs_loop(loop: Any) -> None:
    """This thread runs an asyncio loop of the worker's."""
    _State.loops[threading.get_ident()] = loop


def leave(error: BaseException | None) -> None:
    """The copy is back from the handler. Does not return."""
    code = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit):
            code = error.code if isinstance(error.code, int) else int(error.code is not None)
        elif error is not None:
            _say("".join(traceback.format_exception(error)))
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except (AttributeError, OSError, ValueError):  # there is none, or nobody reads it
                continue
    finally:  # whatever comes here, an order to stop that was meant for the original, say
        os._exit(code & 0xFF)


def _hold_signals() -> None:
    """One that reaches the copy before it has its defaults would be lost."""
    _State.masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)


def _release_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _State.masks.pop(threading.get_ident(), ()))


def _in_copy() -> None:
    _State.is_copy = True
    for one in list(_State.private):
        one.close()
    for number in SIGNALS:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _release_signals()
    _end_behind_pools()
    if "trio" in sys.modules:
        import trio

        if trio.lowlevel.in_trio_run():

            class NoNextStep(trio.abc.Instrument):
                def after_task_step(self, task: trio.lowlevel.Task) -> None:
                    _end_of_loop()

            trio.lowlevel.add_instrument(NoNextStep())
    loop = _State.loops.get(threading.get_ident())
    if loop is not None:
        # What waits for its turn is of other tasks, and asyncio has no hook before each of them.
        waiting = vars(loop).get("_ready")
        if waiting is not None:
            waiting.clear()
        loop.call_soon(_end_of_loop)


def _end_behind_pools() -> None:
    """Those of ``concurrent.futures``, which asyncio's ``to_thread`` uses, too. Trio's
    end by themselves when they are idle."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        future = getattr(frame.f_locals.get("self"), "future", None) if frame.f_code.co_name == "run" else None
        if isinstance(future, Future):
            vars(future).update(set_result=lambda _result: leave(None), set_exception=leave)
        frame = frame.f_back


def _end_of_loop() -> None:
    _say(LOOP)
    os._exit(1)


def _say(text: str) -> None:
    """Without the locks of streams and logs, which a thread may have held that is not here."""
    try:
        os.write(2, text.encode(errors="backslashreplace"))
    except OSError:
        return
