"""The current code replays the logs of every format exactly as the release of that format did."""

from pathlib import Path

import pytest

from tests.integration.upgrade import golden_logs, released
from tests.integration.upgrade.golden_logs import RANDOM_LOGS, RULE_LOGS


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("path", sorted([*RANDOM_LOGS.iterdir(), *RULE_LOGS.iterdir()]), ids=lambda path: path.stem)
def test_logs_produce_the_recorded_digests(path: Path, is_restarted: bool) -> None:
    for number, (commit, log, digests) in enumerate(golden_logs.load(path)):
        index = golden_logs.find_divergence(log, digests, is_restarted=is_restarted)
        assert index is None, f"log {number} differs from release {commit} after entry {index}"


def test_every_released_format_has_random_logs() -> None:
    recorded = {golden_logs.load(path)[0].log.format for path in RANDOM_LOGS.iterdir()}
    assert recorded == {release.formats for release in released.RELEASES}
