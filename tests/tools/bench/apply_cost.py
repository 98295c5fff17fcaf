"""Measures the state machine's time per task on each store: ``python -m tests.tools.bench.apply_cost [TASKS]``.

The target for submit, claim and report together is 20 µs on LMDB. Each figure is the best of several rounds, because
background load can only add time. ``--profile`` profiles one round on LMDB.
"""

import cProfile
import pstats
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tq.model.enums import COMPLETE
from tq.model.positions import GRANT_FENCE, GRANT_SPEC
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.store.lmdb_store import LmdbStore
from tq.store.memory import MemoryStore
from tq.store.store import Store
from tq.system import RealClock, RealDisk

TASKS_DEFAULT = 20_000
SUBMIT_BATCH = 500
CLAIM_BATCH = 100
ROUNDS = 5
SESSION = b"bench-session-01"
ID_IN_SPEC = slice(2, 18)  # The position of the task ID in an encoded spec.
JITTER_SEED = 1  # It affects only retries, which this benchmark does not have.
START_MS = 1_700_000_000_000
CHECKPOINT_ENTRIES = 40  # Checkpoint regularly, as a broker does. Commits are not timed.


class ApplyBenchmark:
    """Applies commands to a state machine on one store, and times them by kind."""

    def __init__(self, store: Store, monotonic_s: Callable[[], float]) -> None:
        self._store = store
        self._machine = StateMachine(store.txn)
        self._monotonic_s = monotonic_s
        self._index = 0
        self.spent_s: dict[str, float] = {}
        self._apply("session", c.SessionOpen(SESSION, "bench", ["echo"], ["default"]))

    def run_round(self, number: int, tasks: int) -> dict[str, float]:
        """Submit, claim and complete ``tasks`` tasks directly on the state machine, and time each kind of command.

        ``number`` is the round's number, which keeps task IDs unique across rounds. Return the microseconds per task
        for each kind of command.
        """
        self.spent_s.clear()
        # Like a real task ID, each starts with a 6-byte timestamp.
        ids = [START_MS.to_bytes(6, "big") + number.to_bytes(4, "big") + n.to_bytes(6, "big") for n in range(tasks)]
        specs = [encode(Spec(id, "echo", b"x" * 100)) for id in ids]
        for start in range(0, tasks, SUBMIT_BATCH):
            self._apply("submit", c.Submit(specs[start : start + SUBMIT_BATCH]))
        # Each claim needs a new sequence number, for which the log index serves.
        while grants := self._apply("claim", c.Claim(SESSION, self._index, [], CLAIM_BATCH)):
            assert isinstance(grants, list)
            items = [
                [grant[GRANT_SPEC][ID_IN_SPEC], grant[GRANT_FENCE], COMPLETE, ["text/plain", b"ok"]] for grant in grants
            ]
            self._apply("report", c.Report(SESSION, items, JITTER_SEED))
        return {kind: spent_s * 1e6 / tasks for kind, spent_s in self.spent_s.items()}

    def _apply(self, kind: str, command: c.Command) -> object:
        self._index += 1
        data = encode_entry(START_MS + self._index, [command])
        started_s = self._monotonic_s()
        applied = self._machine.apply(self._index, data)
        if is_checkpoint_due := self._index % CHECKPOINT_ENTRIES == 0:
            self._store.statistics()  # This flushes the write buffer, which is part of the cost.
        self.spent_s[kind] = self.spent_s.get(kind, 0) + self._monotonic_s() - started_s
        if is_checkpoint_due:
            self._store.checkpoint(self._index)
        return applied.responses[0]


def measure_best(bench: ApplyBenchmark, tasks: int) -> dict[str, float]:
    """Return the lowest time per task for each kind of command over several rounds."""
    rounds = [bench.run_round(number, tasks) for number in range(ROUNDS)]
    return {kind: min(row[kind] for row in rounds) for kind in rounds[0]}


@contextmanager
def open_stores() -> Iterator[dict[str, Store]]:
    clock = RealClock()
    with tempfile.TemporaryDirectory(prefix="tq-bench-") as directory:
        store = LmdbStore.open(RealDisk(directory), "store", clock, maps_free_space=True)
        store.add_checksums_if_small()
        try:
            yield {"lmdb": store, "memory": MemoryStore()}
        finally:
            store.close()


def main(arguments: list[str]) -> None:
    """Print the state machine's time per task for each kind of store.

    A numeric argument sets the number of tasks. ``--profile`` prints a profile of one round on the LMDB store instead.
    """
    numbers = [argument for argument in arguments if argument.isdigit()]
    tasks = int(numbers[0]) if numbers else TASKS_DEFAULT
    monotonic_s = RealClock().monotonic_s
    with open_stores() as stores:
        if "--profile" in arguments:
            bench = ApplyBenchmark(stores["lmdb"], monotonic_s)
            with cProfile.Profile() as profile:
                bench.run_round(0, tasks)
            pstats.Stats(profile).sort_stats("tottime").print_stats(25)
            return
        for name, store in stores.items():
            figures = measure_best(ApplyBenchmark(store, monotonic_s), tasks)
            summary = "  ".join(f"{kind} {figure:5.2f}" for kind, figure in figures.items())
            print(f"{name:7} µs per task: {summary}  total {sum(figures.values()):5.2f}")


if __name__ == "__main__":
    main(sys.argv[1:])
