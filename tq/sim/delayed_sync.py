"""A ``SyncStrategy`` that simulates the sync thread. The caller decides when each sync runs."""

from __future__ import annotations

from collections.abc import Callable

from tq.errors import InternalError
from tq.raft.log.sync import Job, SyncResult, SyncStatistics


class DelayedSync:
    """A sync strategy whose job waits from ``start`` until ``run``.

    ``close`` runs the pending job, as the real thread does before it exits.
    """

    def __init__(self) -> None:
        self.wake: Callable[[], None] | None = None
        self._job: Job | None = None
        self._done: SyncResult | None = None
        self._syncs = 0

    def start(self, job: Job) -> None:
        if self.in_flight:
            raise InternalError("a sync is in flight")
        self._job = job

    def run(self) -> None:
        """Run the pending job, if any, and call ``wake``."""
        if self._job is None:
            return
        failure: OSError | None = None
        try:
            self._job()
        except OSError as error:
            failure = error
        self._job, self._done = None, SyncResult(failure, 0.0)
        self._syncs += 1
        if self.wake is not None:
            self.wake()

    def take(self) -> SyncResult | None:
        done, self._done = self._done, None
        return done

    @property
    def in_flight(self) -> bool:
        return self._job is not None or self._done is not None

    def statistics(self) -> SyncStatistics:
        return SyncStatistics("late", self._syncs, 0.0, 0.0, 0.0)

    def close(self) -> None:
        self.run()
