"""A single-node Raft group loses power at every write and sync.

The run proposes, checkpoints, compacts, rolls segments and restarts. The power fails a second time during or soon after
recovery. The node must then start and deliver every committed entry after the store's checkpoint again, with the same
term and bytes. No entry may be duplicated, reordered or invented, and no term may be led twice.

By default, every third step is tested. TQ_LONG=1 tests every step and more runs. ``make sim KIND=journal`` runs new
seeds.
"""

import pytest

from tests.simulation.cluster.journal_power_loss import LONG, AckRecorder, at_every_step, play
from tq.sim.disk import SimDisk

RUNS = 12 if LONG else 2
EVERY = 1 if LONG else 3


@pytest.mark.parametrize("late", [False, True], ids=["inline", "thread"])
@pytest.mark.parametrize("seed", range(RUNS))
def test_power_loss_at_every_step(seed, late):
    reference_disk = SimDisk()
    recorder = AckRecorder()
    play(reference_disk, recorder, seed, late=late)
    assert len(recorder.promised) > 30
    assert reference_disk.steps > 100
    compacted = "00000000000000000001.seg" not in reference_disk.list("raft")
    assert compacted or seed > 1, "the run is to exercise compaction"
    at_every_step(seed, late=late, every=EVERY)
