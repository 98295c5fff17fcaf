"""Keeps a process that a handler forks from acting as the worker.

A fork has the thread that forked and all of the worker's descriptors: its connections, its pipe to the parent, and its
event loops. It may do the handler's work, but it must never report anything, because that would be taken as the outcome
of the parent's current or next task. Before the handler continues in the fork, tq arranges the following:

- Everything registered with ``close_on_fork`` is closed, which leaves the parent's ends open.
- Signals get their default handlers back, so that the fork can be stopped.
- The fork exits when the handler returns (``exit_process``), with an exit code or traceback like any program. In a pool
  thread, which would wait forever for more work, it exits after the current job.
- An event loop does not run another step, because it shares its selector with the parent.
"""

import os
import signal
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from typing import Any, Final, Protocol

lazy import trio

from tq import portability
from tq.runtime.asyncio_loop import drop_ready_callbacks
from tq.runtime.frames import running_pool_futures

SHUTDOWN_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    *(number for number in portability.HANGUP_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN),
)
"""The signals that stop a worker. SIGHUP is sent when its terminal closes, and is left out under ``nohup``."""
FORKED_LOOP_MESSAGE: Final = (
    "tq: terminating a process that an async handler forked, because it returned to the worker's event loop. Use "
    "`subprocess` instead, or call `os._exit()` in the forked process before it awaits anything.\n"
)


class Closable(Protocol):
    """An object, such as a socket, that a forked process must close."""

    def close(self) -> None: ...


class _State:
    has_hooks = False
    is_host_fork: Callable[[], bool] | None = None
    is_forked = False
    closables: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
    signal_masks: Final[dict[int, Any]] = {}  # Saved during a fork, by thread ID.
    loops: Final[dict[int, Any]] = {}  # The asyncio loops, by thread ID.


def install_fork_hooks(is_host_fork: Callable[[], bool] | None = None) -> None:
    """Register hooks that detach any process that a handler forks, so that it cannot act as the worker.

    Only the worker and the child processes that run its handlers call this. Such a child may itself have been forked,
    so the mark of a detached process is cleared. Programs that only use the client get no hooks.

    With an embedded worker, ``is_host_fork`` recognizes the application's own forks, which only lose its connections.
    """
    if not _State.has_hooks:
        os.register_at_fork(
            before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_after_fork_in_child
        )
    _State.has_hooks, _State.is_host_fork = True, is_host_fork
    _State.is_forked = False


def is_forked() -> bool:
    """Return whether this process is a fork of a worker or of its child process."""
    return _State.is_forked


def close_on_fork(closable: Closable) -> None:
    """Close the object in every fork. It is referenced weakly."""
    _State.closables.add(closable)


def register_asyncio_loop(loop: Any) -> None:
    """Record that this thread runs the worker's asyncio loop, so that a fork from this thread can disable that loop."""
    _State.loops[threading.get_ident()] = loop


def exit_process(error: BaseException | None) -> None:
    """Exit like a program that returned or raised ``error``, but without running cleanup hooks. Never returns."""
    code = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit):
            code = error.code if isinstance(error.code, int) else int(error.code is not None)
        elif error is not None:
            _write_stderr("".join(traceback.format_exception(error)))
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except AttributeError, OSError, ValueError:  # The stream is missing or closed.
                continue
    # The fork may have inherited a pending ``Stopped``, the exception that interrupts a handler. Exit even if it is
    # raised here.
    finally:
        os._exit(code & 0xFF)


def _block_signals() -> None:
    """Block shutdown signals in this thread until a fork is complete, and save the previous signal mask.

    The child starts with the worker's signal handlers. A signal that reached it before it has restored the default
    handlers would be lost.
    """
    _State.signal_masks[threading.get_ident()] = signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _State.signal_masks.pop(threading.get_ident(), ()))


def _after_fork_in_child() -> None:
    """Detach a newly forked process from the worker, so that it cannot report outcomes or run other tasks."""
    for closable in list(_State.closables):
        closable.close()
    if _State.is_host_fork is not None and _State.is_host_fork():
        _unblock_signals()
        return
    _State.is_forked = True
    for number in SHUTDOWN_SIGNALS:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    _unblock_signals()
    _exit_after_pool_job()
    if "trio" in sys.modules and trio.lowlevel.in_trio_run():

        class NoNextStep(trio.abc.Instrument):
            def after_task_step(self, task: trio.lowlevel.Task) -> None:
                _exit_from_loop()

        trio.lowlevel.add_instrument(NoNextStep())
    loop = _State.loops.get(threading.get_ident())
    if loop is not None:
        # The scheduled callbacks belong to other tasks, and asyncio has no hook that runs before each of them.
        drop_ready_callbacks(loop)
        loop.call_soon(_exit_from_loop)


def _exit_after_pool_job() -> None:
    """Make a process that was forked from a ``concurrent.futures`` pool thread exit when that thread's job finishes.

    The thread would otherwise wait forever for another job. The methods with which the pool completes the job's future
    are replaced with ones that exit. This also covers ``asyncio.to_thread``. Trio's threads exit on their own when they
    are idle.
    """
    for future in running_pool_futures():
        vars(future).update(set_result=lambda _result: exit_process(None), set_exception=exit_process)


def _exit_from_loop() -> None:
    _write_stderr(FORKED_LOOP_MESSAGE)
    os._exit(1)


def _write_stderr(text: str) -> None:
    """Write to standard error without taking stream or logging locks, which a thread of the parent may have held."""
    try:
        os.write(2, text.encode(errors="backslashreplace"))
    except OSError:
        return
