"""The formula for the store's size, and its agreement with docs/operations/sizing.md."""

import re
from pathlib import Path

import pytest

from tq.diagnosis import sizing
from tq.diagnosis.sizing import Retention, StoreSize, Traffic, estimate_store_size

GUIDE = Path(__file__).parents[3] / "docs" / "operations" / "sizing.md"


@pytest.mark.parametrize(
    ("traffic", "retention", "expected"),
    [
        (Traffic(10), Retention(), StoreSize(432_000_000, 0, 0, 34_560_000)),
        (Traffic(100, 1), Retention(), StoreSize(500_000_000, 1_296_000_000, 0, 345_600_000)),
        (Traffic(100), Retention(finished_keep_bytes=7_000, tombstone_keep_ms=1_000), StoreSize(7_000, 0, 0, 4_000)),
        (Traffic(100, 1, 86_400_000, 1_000), Retention(), StoreSize(0, 0, 4_276_800_500, 345_600_000)),
    ],
)
def test_store_size(traffic, retention, expected):
    assert estimate_store_size([traffic], retention, task_bytes=500, tombstone_bytes=40) == expected


def test_doctor_uses_the_tombstone_sizes_that_the_guide_measured():
    measured = [int(size) for size in re.findall(r"^\| Tombstone.* \| (\d+) \|$", GUIDE.read_text("utf-8"), re.M)]
    expected = [sizing.TOMBSTONE_BYTES, sizing.TOMBSTONE_BYTES + sizing.IDEMPOTENCY_KEY_BYTES]
    assert measured == pytest.approx(expected, rel=0.05)
