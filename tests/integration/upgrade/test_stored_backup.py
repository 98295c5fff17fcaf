"""The current code restores each release's backup. Never regenerate the backup files."""

import lzma
from pathlib import Path

import pytest

from tests.integration.upgrade.stored import BACKUPS
from tests.support.stored_tasks import iter_tasks, open_state
from tq.broker.offline import restore
from tq.system import RealClock, RealDisk, RealRandom

TASKS = {
    "format-1": {"scheduled": 2, "pending": 3, "completed": 1, "cancelled": 6, "expired": 1, "dead": 1},
    "25ce1269": {
        "waiting": 2,
        "scheduled": 5,
        "pending": 6,
        "completed": 4,
        "cancelled": 7,
        "expired": 1,
        "skipped": 1,
        "dead": 2,
    },
    "440c2742": {
        "waiting": 6,
        "scheduled": 5,
        "pending": 6,
        "completed": 6,
        "cancelled": 7,
        "expired": 1,
        "skipped": 1,
        "dead": 2,
    },
    "98f96599": {
        "waiting": 6,
        "scheduled": 5,
        "pending": 6,
        "completed": 6,
        "cancelled": 7,
        "expired": 1,
        "skipped": 1,
        "dead": 2,
    },
}
TASKS |= dict.fromkeys(
    [
        "cd9c1515",
        "59c438d4",
        "e62c233f",
        "aba00450",
        "12940072",
        "9a60a3b5",
        "f256ed65",
        "1df5c976",
        "9126c00b",
        "d34b43fe",
        "022c2891",
    ],
    TASKS["98f96599"],
)


def test_every_backup_has_expected_counts() -> None:
    assert {path.stem for path in BACKUPS.iterdir()} == set(TASKS)


@pytest.mark.parametrize("name", TASKS)
def test_backup_restores_all_tasks(name: str, tmp_path: Path) -> None:
    disk = RealDisk(str(tmp_path))
    disk.lock()
    with lzma.open(BACKUPS / f"{name}.xz") as stream:
        restored = restore.restore(disk, RealClock(), RealRandom(), "n1", stream)
    disk.unlock()
    assert {state: count for state, count in restored.tasks.items() if count} == TASKS[name]
    with open_state(str(tmp_path)) as txn:
        assert len(list(iter_tasks(txn, {}, parts=7))) == sum(restored.tasks.values())
