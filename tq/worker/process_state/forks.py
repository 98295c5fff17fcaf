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

SHUTDOWN_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    *([] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]),
)
"""That stop a worker. The last one comes when its terminal is closed, unless it was started with nohup."""
FORKED_LOOP_MESSAGE: Final = (
    "tq: terminating a process that an async handler forked, because it returned to the worker's event loop. Use "
    "`subprocess` instead, or call `os._exit()` in the forked process before it awaits anything.\n"
)


class Closable(Protocol):
    def close(self) -> None: ...


class _State:
    has_hooks = False
    is_forked = False
    closables: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
    signal_masks: Final[dict[int, Any]] = {}  # of signals, by thread that forks
    loops: Final[dict[int, Any]] = {}  # of asyncio, by thread


def install_fork_hooks() -> None:
    """This process is a worker, or a child of one: its copies are not. Who only
    uses the library may fork as he likes."""
    if not _State.has_hooks:
        os.register_at_fork(
            before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_after_fork_in_child
        )
    _State.has_hooks = True
    _State.is_forked = False


def is_forked() -> bool:
    return _State.is_forked


def close_on_fork(one: Closable) -> None:
    """Close it in copies, as long as it lives here."""
    _State.closables.add(one)


def register_asyncio_loop(loop: Any) -> None:
    """This thread runs an asyncio loop of the worker's."""
    _State.loops[threading.get_ident()] = loop


def exit_process(error: BaseException | None) -> None:
    """The copy is back from the handler. Does not return."""
    code = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit):
            code = error.code if isinstance(error.code, int) else int(error.code is not None)
        elif error is not None:
            _write_stderr("".join(traceback.format_exception(error)))
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except (AttributeError, OSError, ValueError):  # there is none, or nobody reads it
                continue
    finally:  # whatever comes here, an order to stop that was meant for the original, say
        os._exit(code & 0xFF)


def _block_signals() -> None:
    """One that reaches the copy before it has its defaults would be lost."""
    _State.signal_masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _State.signal_masks.pop(threading.get_ident(), ()))


def _after_fork_in_child() -> None:
    _State.is_forked = True
    for one in list(_State.closables):
        one.close()
    for number in SHUTDOWN_SIGNALS:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _unblock_signals()
    _exit_after_pool_job()
    if "trio" in sys.modules:
        import trio

        if trio.lowlevel.in_trio_run():

            class NoNextStep(trio.abc.Instrument):
                def after_task_step(self, task: trio.lowlevel.Task) -> None:
                    _exit_from_loop()

            trio.lowlevel.add_instrument(NoNextStep())
    loop = _State.loops.get(threading.get_ident())
    if loop is not None:
        # What waits for its turn is of other tasks, and asyncio has no hook before each of them.
        waiting = vars(loop).get("_ready")
        if waiting is not None:
            waiting.clear()
        loop.call_soon(_exit_from_loop)


def _exit_after_pool_job() -> None:
    """Those of ``concurrent.futures``, which asyncio's ``to_thread`` uses, too. Trio's
    end by themselves when they are idle."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        future = getattr(frame.f_locals.get("self"), "future", None) if frame.f_code.co_name == "run" else None
        if isinstance(future, Future):
            vars(future).update(set_result=lambda _result: exit_process(None), set_exception=exit_process)
        frame = frame.f_back


def _exit_from_loop() -> None:
    _write_stderr(FORKED_LOOP_MESSAGE)
    os._exit(1)


def _write_stderr(text: str) -> None:
    """Without the locks of streams and logs, which a thread may have held that is not here."""
    try:
        os.write(2, text.encode(errors="backslashreplace"))
    except OSError:
        return
