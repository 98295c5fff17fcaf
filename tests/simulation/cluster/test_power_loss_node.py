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

from collections.abc import Iterator

import pytest
import structlog

from tests.simulation.cluster.node_power_loss import LONG, at_every_step, play, recover
from tests.simulation.cluster.one_node import BrokerProcess, SimHost, verify_history
from tq.errors import DataDamaged
from tq.sim.disk import PowerLoss

SEEDS = range(12 if LONG else 1)
EVERY = 1 if LONG else 3


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(40))
    yield
    structlog.configure(**before)


@pytest.mark.parametrize("late", [False, True], ids=["inline", "thread"])
@pytest.mark.parametrize("seed", SEEDS)
def test_power_loss_at_every_step(seed: int, late: bool) -> None:
    at_every_step(seed, late=late, every=EVERY)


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
        except AssertionError, DataDamaged:
            violations += 1
    assert violations > 20
