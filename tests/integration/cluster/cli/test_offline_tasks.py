"""Reading tasks from the data directory of a stopped node."""

import shutil
from pathlib import Path

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, Sandbox
from tests.support.stored_tasks import iter_tasks, open_state
from tq import Client
from tq.client.specs import TaskSpec
from tq.errors import ConfigError
from tq.model.enums import PART_PAYLOAD


def test_tasks_are_read_without_modifying_the_directory(sandbox: Sandbox) -> None:
    settings = {**SHORT_LEASES, "storage": {"checkpoint_ms": 10_000}}  # Most tasks then exist only in the log.
    broker = sandbox.broker(settings)
    broker.start_ready()
    with Client(broker.address) as client:
        client.submit_many([TaskSpec("echo", b"%d" % number, queue="q") for number in range(1_000)])
        client.submit("echo", b"last", queue="other")
        with pytest.raises(ConfigError, match="in use by a running broker"), open_state(str(broker.data)):
            pass
        broker.kill()
        lost = sandbox.folder / "lost"
        shutil.move(broker.data, lost)
        for _ in range(2):
            with open_state(str(lost)) as txn:
                rows = list(iter_tasks(txn, {}, PART_PAYLOAD))
                assert {row["payload"] for row in rows} == {b"last", *(b"%d" % number for number in range(1_000))}
                assert [row["queue"] for row in iter_tasks(txn, {"queue": "other"})] == ["other"]
        shutil.move(lost, broker.data)
        broker.start_ready()
        assert sum(1 for _ in client.list_all(state="pending")) == 1_001


def test_missing_data_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="not a tq data directory"), open_state(str(tmp_path / "typo")):
        pass
    assert not (tmp_path / "typo").exists()
