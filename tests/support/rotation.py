"""Divides tests into shares, of which CI runs one for each commit. A release runs all of them."""

from __future__ import annotations

import zlib

import pytest

from tq.revision import revision

# These start real processes to test adapters and tools. CI runs their unit tests for every commit.
ALTERNATING_DIRECTORIES = (
    "tests/integration/celery_guide/",
    "tests/integration/cluster/cli/",
    "tests/integration/cluster/frameworks/",
    "tests/integration/cluster/telemetry/",
    "tests/integration/cluster/tools/",
    "tests/integration/cluster/web/",
    "tests/integration/language_models/",
    "tests/system/deploy/",
)


def rotating_shares(count: int) -> list[object]:
    """Return the numbers below ``count`` as test parameters. The commit's hash selects the one that CI runs."""
    turn = _turn(count)
    return [
        pytest.param(share, marks=pytest.mark.rotating if share == turn else pytest.mark.release)
        for share in range(count)
    ]


def has_turn(test_id: str) -> bool:
    """Return whether CI runs a test of the alternating directories. A file stays together to share its fixtures."""
    return zlib.crc32(test_id.partition("::")[0].encode()) % 2 == _turn(2)


def _turn(count: int) -> int:
    return int((revision() or "0").partition("+")[0], 16) % count
