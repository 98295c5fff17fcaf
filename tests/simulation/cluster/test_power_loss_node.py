"""A complete node loses power at every write, sync and checkpoint.

The run (see ``one_node.py``) submits, claims, reports, cancels, reads and advances time. The process is killed and
stopped along the way, and the store's map fills up. The power fails a second time during or soon after recovery. After
all work has finished:

- The history has no violations: nothing acknowledged is lost or reverted, and no fencing token is reused.
- Committed entries are delivered again, unchanged and without gaps.
- The store equals that of a state machine that applied the same entries without interruption.
- No term is led twice.

By default, every third step is tested. TQ_LONG=1 tests every step and more runs. ``make sim KIND=node`` runs new seeds.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterator

import pytest
import structlog

from tests.simulation.cluster.one_node import BrokerProcess, SimHost, verify_history
from tq.errors import DataDamaged
from tq.sim.disk import PowerLoss
from tq.sim.random import SeededRandom

LONG = os.environ.get("TQ_LONG") == "1"
SEEDS = range(12 if LONG else 1)
LOSSES = 8 if LONG else 2
EVERY = 1 if LONG else 3
PROCESS_COUNT = 3
STEPS_PER_START = 22


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
    yield
    structlog.configure(**before)


def play(host: SimHost) -> None:
    for _ in range(PROCESS_COUNT):
        process = BrokerProcess(host)
        for _ in range(STEPS_PER_START):
            process.step()
        if host.random.below(2):
            process.stop()
        host.replays += process.broker.replica.applier.statistics().replays
        host.crash()


def recover(host: SimHost, seed: int) -> None:
    """Restart after a power loss, lose power again shortly afterwards, then restart and finish all tasks."""
    random = SeededRandom(seed)
    host.lose_power(random)
    host.disk.stop_at(host.disk.steps + 1 + random.below(40))
    try:
        process = BrokerProcess(host)
        for _ in range(6):
            process.step()
        host.crash()
    except PowerLoss:
        host.lose_power(random)
    host.disk.stop_at(None)
    process = BrokerProcess(host)
    process.drain()
    verify_history(host)


def run_without_faults(seed: int, *, late: bool) -> SimHost:
    host = SimHost(seed, late=late)
    play(host)
    return host


@pytest.mark.parametrize("late", [False, True], ids=["inline", "thread"])
@pytest.mark.parametrize("seed", SEEDS)
def test_power_loss_at_every_step(seed: int, late: bool) -> None:
    at_every_step(seed, late=late, every=EVERY)


def at_every_step(seed: int, *, late: bool, every: int = 1) -> int:
    """Cut the power at one in ``every`` disk operations, and return the number of runs."""
    total_steps = run_without_faults(seed, late=late).disk.steps
    assert total_steps > 100
    steps = range(1, total_steps + 1, every)
    for step in steps:
        host = SimHost(seed, late=late)
        host.disk.stop_at(step)
        with pytest.raises(PowerLoss):
            play(host)
        for loss in range(LOSSES):
            try:
                recover(copy.deepcopy(host), 1_000 * step + loss)
            except BaseException as error:
                error.add_note(f"seed {seed}, late {late}, power lost at step {step}, loss {loss}")
                raise
    return len(steps) * LOSSES


def test_store_map_fills_during_checkpoint() -> None:
    host = SimHost(3, late=False)
    process = BrokerProcess(host)
    for _ in range(20):
        process.step()
    host.store.full_after(0)
    host.clock.advance_ms(1_000)
    process.broker.tick()
    assert process.broker.replica.applier.statistics().replays > 0
    process.broker.tick()
    assert host.store.checkpointed_index == process.broker.applied_index
    host.crash()
    BrokerProcess(host).drain()
    verify_history(host)


def test_checks_detect_data_lost_by_skipped_syncs() -> None:
    """Prove that the tests above can fail: when syncs do nothing, most power losses violate a guarantee."""
    violations = 0
    for step in range(20, 60):
        host = SimHost(0, late=False)
        host.disk.skip_syncs_when(lambda: True)
        host.disk.stop_at(step)
        with pytest.raises(PowerLoss):
            play(host)
        host.disk.skip_syncs_when(None)
        try:
            recover(host, step)
        except (AssertionError, DataDamaged):
            violations += 1
    assert violations > 20
