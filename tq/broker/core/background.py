"""Runners for jobs that would block the event loop. Each runner executes one job at a time."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Protocol

Job = Callable[[], None]


class BackgroundRunner(Protocol):
    """Runs one job at a time outside the event loop."""

    def start(self, job: Job) -> None:
        """Start a job. No other job may be running."""
        ...

    def poll(self) -> bool:
        """Return True once when the job has finished. If the job raised an exception, raise it instead."""
        ...

    def wait(self) -> None:
        """Block until ``poll`` can report the job's outcome."""
        ...

    def close(self) -> None:
        """Wait until no job is running. The caller must abort a long job first."""
        ...


class ThreadRunner:
    """Runs jobs on a thread, which is started with the first job."""

    def __init__(self) -> None:
        self._pool: ThreadPoolExecutor | None = None
        self._future: Future[None] | None = None

    def start(self, job: Job) -> None:
        if self._future is not None:
            raise AssertionError("another background job is still running")
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, "tq-long-work")
        self._future = self._pool.submit(job)

    def poll(self) -> bool:
        """Return True once when the job has finished. If the job raised an exception, raise it instead."""
        if self._future is None or not self._future.done():
            return False
        future, self._future = self._future, None
        future.result()
        return True

    def wait(self) -> None:
        if self._future is not None:
            wait([self._future])

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)
            self._pool = None


class InlineRunner:
    """Runs each job inside ``poll``, which keeps simulations deterministic."""

    def __init__(self) -> None:
        self._job: Job | None = None

    def start(self, job: Job) -> None:
        if self._job is not None:
            raise AssertionError("another background job is still running")
        self._job = job

    def poll(self) -> bool:
        """Run the job that ``start`` stored, and return whether there was one."""
        if self._job is None:
            return False
        job, self._job = self._job, None
        job()
        return True

    def wait(self) -> None:
        pass

    def close(self) -> None:
        self._job = None
