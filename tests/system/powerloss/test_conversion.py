"""A power loss at any system call of a store's conversion leaves all rows, in either the old or the new format."""

import sys
from contextlib import closing

import pytest

from tests.system.powerloss import conversion, run
from tests.system.powerloss.calls import Mark
from tests.system.powerloss.disk_model import LOSSES, DiskModel
from tq.broker.replica.snapshot_install import finish_installation
from tq.sim.random import SeededRandom
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealClock, RealDisk


def restart(disk_model: DiskModel) -> int:
    """Open the store as a broker does, check its rows, and return its format."""
    with run.scratch() as folder:
        disk_model.write_to(folder / "data")
        disk = RealDisk(str(folder / "data"))
        with closing(LmdbStore.open(disk, "store", RealClock())) as store:
            finish_installation(disk, store)
            assert store.checkpointed_index == conversion.INDEX
            assert dict(store.copy().read_rows())[Table.SPECS] == conversion.ROWS
            return store.format


@pytest.mark.parametrize("how", ["online", "compact"])
def test_conversion_survives_a_power_loss_at_every_call(how: str) -> None:
    if (reason := run.skip_reason()) is not None:
        pytest.skip(f"the calls of a process cannot be recorded here: {reason}")
    with run.scratch() as folder:
        root, ack_log = folder / "data", folder / "ack_log"
        argv = [sys.executable, "-m", conversion.__name__, str(root), str(ack_log), how]
        calls = run.recorders()[0].record(argv, root, ack_log, folder)
    disk_model, random, phase = DiskModel(), SeededRandom(1), None
    formats: dict[str, set[int]] = {"filled": set(), "converted": set()}
    for call in calls:
        disk_model.begin(call)
        phase = call.line if isinstance(call, Mark) else phase
        if phase is not None:
            formats[phase].update(restart(disk_model.lost(mode, random)) for mode in LOSSES)
        disk_model.end(call)
    assert formats == {"filled": {1, 2}, "converted": {2}}
