"""A simulation of the background thread that writes the Raft log to disk and syncs it.

The simulator decides when each sync runs.
"""

from collections.abc import Callable

from tq.errors import InternalError
from tq.raft.log.sync import Job, SyncResult, SyncStatistics


class DelayedSync:
    """A ``SyncStrategy`` that holds each job, a function that writes and syncs the log, until ``run`` is called.

    ``close`` runs the pending job, as the real thread does before it exits.
    """

    def __init__(self) -> None:
        self.wake: Callable[[], None] | None = None  # Notifies the owner that a sync has finished.
        self._job: Job | None = None  # The write-and-sync job that was started but has not run yet.
        self._result: SyncResult | None = None  # The outcome of the last job, until ``take`` collects it.
        self._sync_count = 0

    def start(self, job: Job) -> None:
        """Store ``job`` without running it. Raises InternalError if the previous sync is still in progress."""
        if self.in_flight:
            raise InternalError("a sync is in flight")
        self._job = job

    def run(self) -> None:
        """Run the stored job, if there is one, keep its outcome for ``take``, and notify the owner through ``wake``."""
        if self._job is None:
            return
        failure: OSError | None = None
        try:
            self._job()
        except OSError as error:
            failure = error
        self._job, self._result = None, SyncResult(failure, 0.0)
        self._sync_count += 1
        if self.wake is not None:
            self.wake()

    def take(self) -> SyncResult | None:
        """Return the outcome of the finished sync and forget it, or return None if no sync has finished."""
        done, self._result = self._result, None
        return done

    @property
    def in_flight(self) -> bool:
        """Whether a sync was started whose outcome has not been collected with ``take`` yet."""
        return self._job is not None or self._result is not None

    def statistics(self) -> SyncStatistics:
        """Return the number of syncs, under the mode name "late". Nothing is timed, so the durations are 0."""
        return SyncStatistics("late", self._sync_count, 0.0, 0.0, 0.0)

    def close(self) -> None:
        """Run any job that is still stored, as a real sync thread would before it exits."""
        self.run()
