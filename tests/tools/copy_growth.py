"""Measures how much the store's file grows while a copy is open. It takes about a minute.

Run it as ``python -m tests.tools.copy_growth``. Tasks are submitted, claimed and completed in log time, so the result
does not depend on the machine's speed.
"""

import random
import tempfile
from contextlib import closing
from typing import Any

from tq import limits
from tq.broker.offline.compact import replace_with_copy
from tq.broker.replica.replica import CHECKPOINT_COPYING_MS
from tq.model.task_spec import Spec, encode
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Claim, Command, Report, SessionOpen, Submit
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk

SESSION = b"s" * 16
START_MS = 1_800_000_000_000
RATE = 1_000  # Tasks per second.
BATCH = 100
STORED_TASKS = 100_000
MEASURED_TASKS = 20_000


class Workload:
    def __init__(self, store: LmdbStore, payload_bytes: int, *, has_keys: bool) -> None:
        self._store, self._payload, self._has_keys = store, bytes(payload_bytes), has_keys
        self._random = random.Random(1)
        self._index = self._tasks = 0
        self._machine = StateMachine(store.txn)
        self._apply(SessionOpen(SESSION, "worker", ["work"], ["default"]))

    def run(self, tasks: int, checkpoint_ms: int) -> None:
        for _ in range(tasks // BATCH):
            self._apply(Submit([self._new_task() for _ in range(BATCH)], False))
            grants = self._apply(Claim(SESSION, self._index, [], BATCH))
            assert len(grants) == BATCH
            self._apply(Report(SESSION, [[grant[0][2:18], grant[3], 0, ["text/plain", b"ok"]] for grant in grants], 1))
            if self._tasks % (checkpoint_ms * RATE // 1000) == 0:
                self._store.checkpoint(self._index)

    def _new_task(self) -> bytes:
        self._tasks += 1
        id = self._tasks.to_bytes(8, "big") + self._random.randbytes(8)  # Clients generate IDs in time order.
        key = self._random.randbytes(16).hex() if self._has_keys else None
        return encode(Spec(id, "work", self._payload, idempotency_key=key))

    def _apply(self, command: Command) -> Any:
        self._index += 1
        entry = encode_entry(START_MS + self._tasks * 1000 // RATE, [command])
        return self._machine.apply(self._index, entry).responses[0]


def measure(*, has_keys: bool) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="tq-growth-") as directory,
        closing(LmdbStore.open(RealDisk(directory), "store", RealClock(), maps_free_space=True)) as store,
    ):
        workload = Workload(store, 100, has_keys=has_keys)
        workload.run(STORED_TASKS, 10 * CHECKPOINT_COPYING_MS)
        for checkpoint_ms in (CHECKPOINT_COPYING_MS, limits.CHECKPOINT_MS_DEFAULT):
            replace_with_copy(store, store)  # Free pages from earlier writes would hide the growth.
            before = store.statistics().file_bytes
            with closing(store.copy()):
                workload.run(MEASURED_TASKS, checkpoint_ms)
            per_task = (store.statistics().file_bytes - before) // MEASURED_TASKS
            print(f"idempotency keys: {has_keys}, a checkpoint every {checkpoint_ms} ms: {per_task} bytes per task")


if __name__ == "__main__":
    measure(has_keys=False)
    measure(has_keys=True)
