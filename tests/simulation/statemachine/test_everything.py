"""Random combinations of all features, checked against invariants instead of the reference model.

No task waits forever, waiting claims are notified of work, and tasks that do not complete are compensated. A restarted
node behaves like one that kept running, and the state is empty after all retention periods have passed.

Some runs use small batch sizes to imitate thousands of tasks. ``TQ_LONG=1`` runs many more seeds.
"""

import os

import pytest

from tests.simulation.statemachine import indexes
from tests.simulation.statemachine.cleanup_generator import CleanupGenerator
from tests.simulation.statemachine.generator import SESSIONS, CommandGenerator
from tests.simulation.statemachine.replica_pair import ReplicaPair
from tq import limits
from tq.statemachine import key_values
from tq.store import keys
from tq.store.tables import Table

SEEDS = range(1_000 if os.environ.get("TQ_LONG") else 8)
ENTRIES = 100
SMALL = {"DEPENDENTS_SLICE": 3, "KEY_LIMIT_SLICE_TASKS": 2, "ENTRY_READ_BYTES_MAX": 300, "HISTORY_ROWS_MAX": 4}


@pytest.mark.parametrize("seed", SEEDS)
def test_all_tasks_finish_and_leave_no_state(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 2:
        for name, value in SMALL.items():
            monkeypatch.setattr(limits, name, value)
    nodes = ReplicaPair()
    kind = CleanupGenerator if seed % 5 in (1, 3) else CommandGenerator
    generator = kind(seed, nodes, is_durable=seed % 3 == 0, has_limits=seed % 8 >= 6)
    for n in range(ENTRIES):
        generator.entry()
        if n % 25 == 24:
            nodes.check()
            generator.drain()
            nodes.check_undone()
            generator.open(SESSIONS)
    generator.drain()
    generator.forget()
    txn = nodes.txn
    left = {table.name: indexes.read_table(txn, table) for table in Table if table not in (Table.META, Table.NAMES)}
    outlive_workers = (keys.manifest(), keys.manifest_state(b""), keys.FORMER_HOOKS)
    outlive_tasks = keys.removed_runs()  # The next removal of a schedule deletes such a row.
    left["KEYS"] = [row for row in left["KEYS"] if not row[0].startswith((*outlive_workers, outlive_tasks))]
    count_of_crons = (keys.CRONS, keys.pack_u64(0))
    assert {name: rows for name, rows in left.items() if rows not in ([], [count_of_crons])} == {}
    assert not key_values.next_expiry_ms(txn)
