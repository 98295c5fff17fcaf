"""Work that takes longer than the loop may stand still: one job at a time, somewhere else."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Protocol

Job = Callable[[], None]


class BackgroundRunner(Protocol):
    def start(self, job: Job) -> None:
        """Not while another is in flight."""
        ...

    def poll(self) -> bool:
        """Whether the job has ended; told once. Raises what the job raised."""
        ...

    def close(self) -> None:
        """Wait until no job runs: have it end first."""
        ...


class ThreadRunner:
    """In a thread, which is started with the first job."""

    def __init__(self) -> None:
        self._pool: ThreadPoolExecutor | None = None
        self._future: Future[None] | None = None

    def start(self, job: Job) -> None:
        assert self._future is None, "another background job is still running"
        if self._pool is None:
            self._pool = ThreadPoolExecutor(1, "tq-long-work")
        self._future = self._pool.submit(job)

    def poll(self) -> bool:
        if self._future is None or not self._future.done():
            return False
        future, self._future = self._future, None
        future.result()
        return True

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)
            self._pool = None


class InlineRunner:
    """When it is asked for: for simulated worlds."""

    def __init__(self) -> None:
        self._job: Job | None = None

    def start(self, job: Job) -> None:
        assert self._job is None, "another background job is still running"
        self._job = job

    def poll(self) -> bool:
        if self._job is None:
            return False
        job, self._job = self._job, None
        job()
        return True

    def close(self) -> None:
        self._job = None
