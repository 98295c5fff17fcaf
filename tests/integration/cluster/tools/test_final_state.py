"""The torture test's comparison of nodes that have stopped at different indexes."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.tools.torture.final_state import digest_at_newest_index
from tq import Client
from tq.broker.offline.read_tasks import lock_data_dir
from tq.devserver.processes import Sandbox
from tq.store.lmdb_store import LmdbStore
from tq.store.store import STORE_DIRECTORY
from tq.store.tables import Table
from tq.system import RealClock


@pytest.fixture
def behind_and_ahead(sandbox: Sandbox, tmp_path: Path) -> tuple[Path, Path]:
    """Return a node's data directory after one task, and after two."""
    broker = sandbox.broker()
    copies = tmp_path / "behind", tmp_path / "ahead"
    for copy in copies:
        broker.start_ready()
        with Client(broker.address) as client:
            client.submit("echo", copy.name.encode())
        assert broker.stop() == 0
        shutil.copytree(broker.data, copy)
    return copies


def test_store_that_is_behind_is_compared_at_the_newest_index(behind_and_ahead: tuple[Path, Path]) -> None:
    behind, ahead = behind_and_ahead
    older, newer = digest_at_newest_index([behind]), digest_at_newest_index([ahead])
    assert older[1] != newer[1]
    assert digest_at_newest_index([behind, ahead]) == newer
    assert digest_at_newest_index([behind]) == older


def test_difference_in_a_store_that_is_behind_is_found(behind_and_ahead: tuple[Path, Path]) -> None:
    behind, ahead = behind_and_ahead
    with lock_data_dir(str(behind)) as disk, closing(LmdbStore.open(disk, STORE_DIRECTORY, RealClock())) as store:
        store.txn.put(Table.RESULTS, bytes(16), b"a row that only this node has")
        store.checkpoint(store.checkpointed_index)
    _index, digests = digest_at_newest_index([behind, ahead])
    assert len(digests) == 2
