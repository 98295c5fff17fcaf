"""The current code opens the data directory of a release's killed broker, and keeps every acknowledged outcome."""

import json
import tarfile
from pathlib import Path

import pytest

from tests.integration.cluster.processes import Sandbox, eventually
from tests.integration.upgrade import gates, killed, killed_shop, released
from tests.integration.upgrade.golden_logs import DIGEST_BYTES
from tests.support.archives import unpack_all
from tests.support.stored_tasks import iter_tasks, open_state
from tq import Client, Unique, limits
from tq.store.digest import state_digest

COMMITS = sorted(path.name.partition(".")[0] for path in killed.FOLDER.iterdir())


def unpack(commit: str, directory: Path) -> Path:
    with tarfile.open(killed.FOLDER / f"{commit}.tar.xz") as archive:
        unpack_all(archive, directory)
    return directory / "data"


def read_acknowledged(data: Path) -> dict[str, list[str]]:
    outcomes: dict[str, list[str]] = json.loads((data / killed.OUTCOMES).read_text())
    return outcomes


@pytest.mark.parametrize("commit", COMMITS)
def test_tail_has_durable_commands_and_produces_the_recorded_digest(commit: str, tmp_path: Path) -> None:
    data = unpack(commit, tmp_path)
    killed.check_tail(data)
    with open_state(str(data)) as txn:
        assert state_digest(txn)[:DIGEST_BYTES].hex() == (data / killed.DIGEST).read_text()


@pytest.mark.parametrize("commit", COMMITS)
def test_broker_keeps_the_outcomes_and_no_step_runs_again(commit: str, sandbox: Sandbox) -> None:
    # The archived tasks have finished long ago.
    retention = dict.fromkeys(("finished_keep_ms", "dead_keep_ms"), limits.DURATION_MS_MAX)
    broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}, "retention": retention}, name="n1")
    unpack(commit, sandbox.folder).rename(broker.data)
    acknowledged = read_acknowledged(broker.data)
    broker.start_ready()
    with Client(broker.address) as client:
        assert killed_shop.list_outcomes(client) == acknowledged
        worker = killed.start_worker(sandbox, broker.address)
        client.signal(Unique("unpaid"), "payment", b"true", content_type="application/json")

        def have_finished() -> bool:
            return all(task.state in ("completed", "dead", "cancelled") for task in client.list_all())

        eventually("all tasks have finished", have_finished, worker, killed.WAIT_S)
    assert worker.stop() == 0, worker.tail()
    effects = (sandbox.folder / killed_shop.LEDGER).read_text().splitlines()
    assert sorted(effects) == ["cancelled restock", "paid ship", "unpaid ship"]


def test_completed_task_of_format_11_exists_only_under_the_old_rule_for_unique_keys(tmp_path: Path) -> None:
    data = unpack(released.TENTH.commit, tmp_path)
    (completed,) = [id for id, outcome in read_acknowledged(data).items() if outcome == ["report", "completed", "3"]]

    def exists() -> bool:
        with open_state(str(data)) as txn:
            return completed.replace("-", "") in {task["id"].hex() for task in iter_tasks(txn, {})}

    assert exists()
    with gates.intercept("STOPPING_HOLDERS_FORMAT", lambda _gate: False):
        assert not exists()
