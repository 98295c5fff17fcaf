"""What the state machine has done that a caller may not expect: dropped submissions, and the effects of bulk retries.

Only the broker has all the facts, because an option can also come from a queue's settings or from a worker's published
options. The records are kept in memory, so they need no log format. They are lost at a restart, and no command may
depend on them.
"""

from collections import Counter, deque
from typing import Final, Literal, NamedTuple

DROPS_MAX: Final = 1_000

DropKind = Literal["never_due", "expired"]
COUNTED_JOBS_MAX: Final = 100


class Drop(NamedTuple):
    """One dropped submission. The wire protocol describes the kinds, under "Manifests"."""

    kind: DropKind
    queue: str
    type: str
    id: bytes
    time_ms: int


class DroppedWork:
    """The latest drop of each kind and task type.

    Attributes:
        unlogged: The first drop of each kind and type, until the leader has logged it.
        retired_schedules: The names of the schedules that were retired, until the leader has logged them.
        stranded_runs: Likewise, the schedule's name and the ID of each stranded run that was ended.
        covered_schedules: Likewise, the name of each schedule that will not catch up, and that of its rival.
    """

    def __init__(self) -> None:
        self.latest: dict[tuple[str, str], Drop] = {}
        self.unlogged: deque[Drop] = deque(maxlen=DROPS_MAX)
        self.retired_schedules: deque[str] = deque(maxlen=DROPS_MAX)
        self.stranded_runs: deque[tuple[str, bytes]] = deque(maxlen=DROPS_MAX)
        self.covered_schedules: deque[tuple[str, str]] = deque(maxlen=DROPS_MAX)

    def add(self, drop: Drop) -> None:
        if self.latest.pop((drop.kind, drop.type), None) is None:
            self.unlogged.append(drop)
        self.latest[drop.kind, drop.type] = drop
        if len(self.latest) > DROPS_MAX:
            del self.latest[next(iter(self.latest))]


class RetryWarnings:
    """The counts of each recent bulk retry, by the name of their field in its status."""

    def __init__(self) -> None:
        self.by_job: dict[bytes, Counter[str]] = {}

    def add(self, job_id: bytes, kind: Literal["shared_keys", "never_due", "early_starts"]) -> None:
        self.by_job.setdefault(job_id, Counter())[kind] += 1
        if len(self.by_job) > COUNTED_JOBS_MAX:
            del self.by_job[next(iter(self.by_job))]
