"""The pool for handlers' ``asyncio.to_thread`` calls. A hung call in the standard pool would block the host's exit."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from tq.attempt import forks
from tq.durable.open_steps import StepTrackingPool

P = ParamSpec("P")
T = TypeVar("T")

THREADS_MAX: Final = min(32, (os.cpu_count() or 1) + 4)  # As in the standard pool.


class _DaemonThreads(ThreadPoolExecutor):
    """An executor whose threads nothing waits for. It has this base class only because asyncio requires it."""

    def __init__(self, thread_name_prefix: str) -> None:
        super().__init__()
        self._name = thread_name_prefix
        self._changed = threading.Condition()
        self._jobs: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._thread_count = self._idle_count = 0
        self._is_closed = False

    def submit(self, function: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._changed:
            if len(self._jobs) >= self._idle_count and self._thread_count < THREADS_MAX:
                threading.Thread(target=self._work, name=self._name, daemon=True).start()
                self._thread_count += 1
            self._jobs.append((future, partial(function, *arguments, **keywords)))
            self._changed.notify()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Let each thread exit when it has no job."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _work(self) -> None:
        while self._run_next_job():
            pass

    def _run_next_job(self) -> bool:
        with self._changed:
            self._idle_count += 1
            self._changed.wait_for(lambda: self._jobs or self._is_closed)
            self._idle_count -= 1
            if not self._jobs:
                self._thread_count -= 1
                return False
            future, call = self._jobs.popleft()
        if future.set_running_or_notify_cancel():
            try:
                result = call()
            except BaseException as error:  # noqa: BLE001 - the caller receives it
                if forks.is_forked():
                    forks.exit_process(error)
                future.set_exception(error)
            else:
                if forks.is_forked():
                    forks.exit_process(None)
                future.set_result(result)
        return True


class DaemonPool(StepTrackingPool, _DaemonThreads):
    """A ``StepTrackingPool`` of daemon threads."""
