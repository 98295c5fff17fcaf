"""Real brokers with a full disk restart, keep running tasks, and accept new ones after a purge."""

from pathlib import Path

import pytest

from tests.system.powerloss import small_disk
from tests.system.powerloss.file_systems import list_cases, run_scenario


@pytest.mark.timeout(900)  # `small_tasks` takes about 100 s of CPU time.
@pytest.mark.parametrize(("name", "file_system"), list_cases([*small_disk.SCENARIOS], in_ci=[]))
def test_broker_recovers_from_full_disk(tmp_path: Path, name: str, file_system: str) -> None:
    run_scenario(small_disk.__name__, name, file_system, tmp_path)
