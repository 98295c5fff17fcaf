"""The last phase of a scenario, in which retention purges the finished tasks while faults continue.

It follows the other phases, because the history checker must be able to read the final state of every task.
"""

from collections.abc import Sequence
from typing import Final

import attrs

from tq import config
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.cluster import SimCluster
from tq.sim.faults import FaultInjector
from tq.sim.random import SeededRandom
from tq.statemachine.commands import Timer
from tq.statemachine.tasks import tombstones
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

WINDOW_MS: Final = 4_000
ROUNDS: Final = 30
ROUNDS_PER_FAULT: Final = 6
FINISH_MS: Final = 120_000  # Log time can stand still for a while after a clock has jumped.
RETENTIONS: Final = (
    config.RetentionSection(finished_keep_bytes=5_000, tombstone_keep_ms=WINDOW_MS),
    config.RetentionSection(finished_keep_tasks=5, tombstone_keep_ms=WINDOW_MS),
    config.RetentionSection(finished_keep_ms=0, dead_keep_ms=0, finished_keep_bytes=1, tombstone_keep_ms=WINDOW_MS),
)


def purge_under_faults(cluster: SimCluster, faults: FaultInjector, random: SeededRandom, ids: Sequence[bytes]) -> int:
    """Restart an idle cluster with a short retention, and run until all tombstones have expired.

    Return how many of ``ids`` were purged. Raises ``InvariantViolation`` if a node forgets one of them, or its state or
    queue, within the deduplication window.
    """
    broker = cluster.broker(cluster.elect())
    txn = broker.txn
    expected = {id: known for id in ids if (known := _read(txn, id)) is not None}
    window_end_ms = queries.log_time_ms(txn) + WINDOW_MS
    retention = RETENTIONS[random.below(len(RETENTIONS))]
    for name, host in cluster.hosts.items():
        host.config = attrs.evolve(host.config, retention=retention)
        cluster.kill(name)
    cluster.start_all()
    for round_ in range(ROUNDS + 1):
        if round_ == ROUNDS:
            cluster.heal()
            cluster.elect()
            cluster.settle()
        elif random.below(ROUNDS_PER_FAULT) == 0:
            faults.inject()
        cluster.run(1 + random.below(100))
        for host in cluster.live():
            # A restarted node may not have applied the whole log yet, and so may not know the newest tasks.
            if host.broker is not None and host.broker.replica.machine.settings.tombstone_keep_ms == WINDOW_MS:
                _check(host.name, host.broker.txn, expected, window_end_ms)

    def is_done() -> bool:
        leader = cluster.leader()
        if leader is None:
            return False
        txn, machine = cluster.broker(leader).txn, cluster.broker(leader).replica.machine
        size = keys.unpack_u64(txn.get(Table.COUNTS, keys.COUNT_FINISHED_BYTES))
        due_ms = queries.next_due_ms(txn, Timer.RETENTION, machine.settings)
        return (
            machine.settings.tombstone_keep_ms == WINDOW_MS
            and size <= machine.settings.finished_keep_bytes == retention.finished_keep_bytes
            and (due_ms is None or due_ms > machine.time_ms + WINDOW_MS)
            and not txn.count(Table.TOMBSTONES)
        )

    cluster.run_until(is_done, FINISH_MS, "retention and the expiry of all tombstones")
    cluster.settle()
    txn = cluster.broker(cluster.elect()).txn
    return sum([_read(txn, id) is None for id in expected])


def _read(txn: ReadTxn, id: bytes) -> tuple[str, list[str]] | None:
    """Return the state and queues of a stored or purged task, or None if it is unknown."""
    state = queries.state_of(txn, id)
    if state is not None:
        return state, list(queries.queues_of(txn, id) or ())
    tombstone = tombstones.find(txn, id)
    return None if tombstone is None else (tombstone.state.name.lower(), list(tombstones.queues_of(txn, id) or ()))


def _check(node: str, txn: ReadTxn, expected: dict[bytes, tuple[str, list[str]]], until_ms: int) -> None:
    may_forget = queries.log_time_ms(txn) >= until_ms
    for id, known in expected.items():
        actual = _read(txn, id)
        if actual != known and not (actual is None and may_forget):
            raise InvariantViolation(f"{node} has {actual} for task {id.hex()} during retention, but it was {known}")
