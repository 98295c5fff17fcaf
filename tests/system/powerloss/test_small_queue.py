"""An embedded queue on a full disk keeps its tasks, and can start and purge them."""

from pathlib import Path

import pytest

from tests.system.powerloss import small_queue
from tests.system.powerloss.file_systems import list_cases, run_scenario


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("name", "file_system"), list_cases([*small_queue.SCENARIOS], in_ci=[("stopped", "xfs")]))
def test_queue_recovers_from_full_disk(tmp_path: Path, name: str, file_system: str) -> None:
    run_scenario(small_queue.__name__, name, file_system, tmp_path)
