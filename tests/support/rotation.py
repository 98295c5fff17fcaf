"""Divides tests into shares, of which CI runs one for each commit. A release runs all of them."""

import pytest

from tq.revision import revision


def rotating_shares(count: int) -> list[object]:
    """Return the numbers below ``count`` as test parameters. The commit's hash selects the one that CI runs."""
    turn = int((revision() or "0").partition("+")[0], 16) % count
    return [
        pytest.param(share, marks=pytest.mark.rotating if share == turn else pytest.mark.release)
        for share in range(count)
    ]
