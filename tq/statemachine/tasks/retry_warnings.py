"""Counts the tasks about which the caller of a bulk retry is warned.

The counts are kept in memory, so that they need no log format. No command may depend on them.
"""

from __future__ import annotations

from collections import Counter
from typing import Final, Literal

COUNTED_JOBS_MAX: Final = 100


class RetryWarnings:
    """The counts of each recent bulk retry, by the name of their field in its status."""

    def __init__(self) -> None:
        self.by_job: dict[bytes, Counter[str]] = {}

    def add(self, job_id: bytes, kind: Literal["shared_keys", "never_due", "early_starts"]) -> None:
        self.by_job.setdefault(job_id, Counter())[kind] += 1
        if len(self.by_job) > COUNTED_JOBS_MAX:
            del self.by_job[next(iter(self.by_job))]
