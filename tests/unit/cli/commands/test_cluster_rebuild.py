"""Tests for ``tq cluster rebuild``, with a fake cluster and a real data directory."""

import time
from pathlib import Path
from typing import Any

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq.errors import BrokerUnavailable, InvalidRequest
from tq.raft.membership.bootstrap import FILE_NAME, Identity
from tq.system import RealDisk, RealRandom

IDS = ["n1", "n2", "n3"]


class Cluster(FakeClient):
    """A fake cluster that admits any node, after first raising the given errors in turn."""

    def __init__(self, *answers: Exception | None) -> None:
        super().__init__()
        self.calls: list[tuple[str, bytes | None]] = []
        self.refusals = list(answers)

    def replace_node(self, node: str, incarnation: bytes | None, **_: Any) -> dict[str, Any]:
        self.calls.append((node, incarnation))
        rejection = self.refusals.pop(0) if self.refusals else None
        if rejection is not None:
            raise rejection
        if incarnation is None:
            return {}
        members = {"n1": b"1" * 16, node: incarnation, "n3": b"3" * 16}
        return {"cluster": b"c" * 16, "index": 9, "members": members}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("s" * 40)
    peers = ", ".join(
        f'{{id = "{id}", peer = "127.0.0.1:{7380 + at}", client = "127.0.0.1:{7390 + at}"}}'
        for at, id in enumerate(IDS)
    )
    text = f'[node]\nid = "n2"\ndata_dir = "data"\n[cluster]\nsecret_file = "secret"\npeers = [{peers}]\n'
    file = tmp_path / "n2.toml"
    file.write_text(text)
    return file


def start(file: Path) -> Identity:
    disk = RealDisk(str(file.parent / "data"))
    return Identity(disk, RealRandom(), node_id="n2", peers=IDS, has_journal=disk.exists("raft"))


def used(file: Path) -> bytes | None:
    folder = file.parent / "data"
    incarnation = start(file).build_ident().incarnation
    (folder / "raft").mkdir()
    (folder / "raft" / "term-a").write_text("votes")
    return incarnation


def test_rebuild_registers_a_new_directory(file: Path) -> None:
    before = used(file)
    cluster = Cluster()
    result = run(cluster, "cluster", "rebuild", "--config", str(file), "--yes")
    assert result.exit_code == 0, result.stderr
    assert cluster.connection[0] == "127.0.0.1:7390,127.0.0.1:7392"
    assert "lost-1" in result.stderr
    assert "n2 can now rejoin" in result.stderr
    (_, first), (_, incarnation) = cluster.calls
    assert first is None
    assert incarnation != before
    assert (file.parent / "data" / "lost-1" / "raft" / "term-a").read_text() == "votes"
    identity = start(file)
    assert (identity.is_joiner, identity.build_ident().incarnation, identity.build_ident().admitted_index) == (
        True,
        incarnation,
        9,
    )
    again = run(Cluster(), "cluster", "rebuild", "--config", str(file))
    assert (again.exit_code, "is already rebuilt" in again.stderr) == (0, True)


def test_root_rebuilds_as_the_brokers_user(file: Path, broker_owned_dir: Path) -> None:
    file.write_text(file.read_text().replace('"data"', f'"{broker_owned_dir}"'))
    result = run(Cluster(), "cluster", "rebuild", "--config", str(file), "--yes")
    assert result.exit_code == 0, result.stderr
    assert (broker_owned_dir / FILE_NAME).exists()


def test_files_are_untouched_until_the_cluster_and_user_agree(file: Path) -> None:
    before = used(file)
    for rejection, code in ((InvalidRequest("n2 runs: stop it"), 1), (BrokerUnavailable("no leader"), 3)):
        result = run(Cluster(rejection), "cluster", "rebuild", "--config", str(file), "--yes")
        assert (result.exit_code, rejection.message in result.stderr) == (code, True)
    result = run(Cluster(), "cluster", "rebuild", "--config", str(file))
    assert result.exit_code == 2
    result = run(Cluster(), "cluster", "rebuild", "--config", str(file), interactive=True, text="n\n")
    assert "aborted" in result.stderr
    assert start(file).build_ident().incarnation == before
    assert (file.parent / "data" / "raft" / "term-a").exists()


def test_interrupted_rebuild_resumes(file: Path) -> None:
    used(file)
    stopped = Cluster(None, BrokerUnavailable("the leader died"))
    assert run(stopped, "cluster", "rebuild", "--config", str(file), "--yes").exit_code == 3
    cluster = Cluster()
    assert run(cluster, "cluster", "rebuild", "--config", str(file), "--yes").exit_code == 0
    assert cluster.calls[1] == stopped.calls[1]
    assert sorted(path.name for path in (file.parent / "data").iterdir()) == [FILE_NAME, "lock", "lost-1"]


def test_locked_directory_is_rejected(file: Path) -> None:
    disk = RealDisk(str(file.parent / "data"))
    disk.lock()
    cluster = Cluster()
    result = run(cluster, "cluster", "rebuild", "--config", str(file), "--yes")
    disk.unlock()
    assert (result.exit_code, cluster.calls) == (2, [])
    assert "in use" in result.stderr


def test_single_node_is_advised_to_restore(tmp_path: Path) -> None:
    file = tmp_path / "n1.toml"
    file.write_text('[node]\nid = "n1"\ndata_dir = "data"\n')
    result = run(Cluster(), "cluster", "rebuild", "--config", str(file), "--yes")
    assert result.exit_code == 1
    assert "`tq restore`" in result.stderr


def test_rebuild_uses_the_nodes_own_credentials(tmp_path: Path) -> None:
    folder = tmp_path / "c"
    created = run(Cluster(), "config", "init", str(folder), *(f"--host=broker{n}" for n in (1, 2, 3)), now=time.time)
    assert created.exit_code == 0, created.output
    config = folder / "broker2" / "broker.toml"
    config.write_text(config.read_text().replace("/var/lib/tq", "data"))
    cluster = Cluster(BrokerUnavailable("no leader"))
    run(cluster, "cluster", "rebuild", "--config", str(config), "--yes")
    assert cluster.connection[0] == "broker1:7379,broker3:7379"
    assert cluster.access == {"ca_file": str(config.parent / "ca.pem"), "api_key": config.parent / "admin.key"}
