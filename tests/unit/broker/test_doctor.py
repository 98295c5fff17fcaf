"""Tests for the local checks of ``tq doctor``, with real files and a clock that simulates the disk's speed."""

import datetime
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trustme

from tests.support import corruption
from tq import config
from tq.broker import doctor
from tq.broker.doctor import Finding
from tq.broker.offline import restore
from tq.raft.log.records import HEADER_BYTES, RECORD_HEADER_BYTES
from tq.raft.log.recovery import open_journal
from tq.raft.membership.bootstrap import Identity
from tq.sim.clock import VirtualClock
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealClock, RealDisk, RealRandom


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RealDisk]:
    """Return a node's data directory with some log entries."""
    monkeypatch.setattr("tq.system.disk.read_mounts", lambda: "")  # A tmpfs would be a finding of its own.
    disk = RealDisk(str(tmp_path / "data"))
    disk.lock()
    with closing(LmdbStore.open(disk, "store", RealClock())):
        pass
    with closing(open_journal(disk, RealRandom(), applied_index=0, segment_bytes=1_000)) as journal:
        for index in range(2, 40):
            journal.append(b"\x01" + bytes(100), index, 1)
            journal.set_term(1, None)
            journal.sync()
    disk.unlock()
    yield disk
    disk.unlock()


def run_checks(
    disk: RealDisk, *, clock: VirtualClock | RealClock | None = None, deep: bool = True, **sections: object
) -> dict[str, Finding]:
    settings = config.Config(node=config.NodeSection(data_dir=disk.root), **sections)  # type: ignore[arg-type]
    return {finding.subject: finding for finding in doctor.check_node(settings, clock or RealClock(), is_deep=deep)}


def wrong(actual: dict[str, Finding]) -> list[str]:
    return [about for about, finding in actual.items() if finding.is_problem]


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 0xFF
    path.write_bytes(data)


def test_directory_of_another_node_is_reported(disk: RealDisk) -> None:
    Identity(disk, RealRandom(), node_id="n9", peers=[], has_journal=False)
    actual = run_checks(disk)["data"]
    assert actual.is_problem
    assert '"n9"' in actual.text


def test_healthy_node_is_left_unchanged(disk: RealDisk) -> None:
    before = disk.list()
    actual = run_checks(disk, clock=VirtualClock(), limits=config.LimitsSection(disk_free_min_bytes=0))
    assert wrong(actual) == []
    assert {"descriptors", "disk", "syncs", "log", "store"} <= set(actual)
    assert disk.list() == before
    assert "39 in term 1" in actual["log"].text


def test_log_corruption_is_found_but_a_torn_tail_is_accepted(disk: RealDisk) -> None:
    first, *_, last = sorted(Path(disk.root, "raft").glob("*.seg"))
    with last.open("ab") as file:
        file.write(b"half a record")
    assert not run_checks(disk, deep=False)["log"].is_problem
    flip(first, 300)
    actual = run_checks(disk, deep=False)["log"]
    assert actual.is_problem
    assert first.name in actual.text
    assert "restore a backup" in actual.text


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("offset", [-1, -135, -200], ids=["last record", "its length", "earlier record"])
def test_corruption_in_the_last_segment_is_found(disk: RealDisk, offset: int, is_running: bool) -> None:
    last = max(Path(disk.root, "raft").glob("*.seg"))
    flip(last, HEADER_BYTES + 3 * (RECORD_HEADER_BYTES + 101) + offset)
    if is_running:
        disk.lock()
    assert last.name in run_checks(disk, deep=False)["log"].text


@pytest.mark.parametrize("is_running", [False, True])
def test_log_that_lacks_an_applied_entry_is_reported(disk: RealDisk, is_running: bool) -> None:
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        store.checkpoint(40)
    if is_running:
        disk.lock()
    assert run_checks(disk, deep=False)["log"].is_problem


@pytest.mark.parametrize(("name", "subject"), [("raft/term-a", "log"), ("identity", "data")])
def test_corrupt_small_file_is_reported_and_left_unchanged(disk: RealDisk, name: str, subject: str) -> None:
    Identity(disk, RealRandom(), node_id="n1", peers=[], has_journal=False)
    path = Path(disk.root, name)
    flip(path, 12)
    before = path.read_bytes()
    actual = run_checks(disk, deep=False)[subject]
    assert (actual.is_problem, name in actual.text, path.read_bytes()) == (True, True, before)


def test_store_of_a_running_broker_is_not_read(disk: RealDisk) -> None:
    disk.lock()
    actual = run_checks(disk)["store"]
    assert not actual.is_problem
    assert "not checked" in actual.text


def test_deep_check_finds_store_corruption(disk: RealDisk) -> None:
    path = Path(disk.root, "store", "data.mdb")
    path.write_bytes(path.read_bytes()[: 3 * 4096])
    assert run_checks(disk)["store"].is_problem


class SlowClock(VirtualClock):
    """A clock that advances on every reading, as if each sync took that long."""

    def monotonic_s(self) -> float:
        self.advance_ms(70)
        return super().monotonic_s()


def test_slow_or_full_disk_is_reported_with_advice(disk: RealDisk) -> None:
    actual = run_checks(disk, clock=SlowClock(), limits=config.LimitsSection(disk_free_min_bytes=1 << 60))
    assert wrong(actual) == ["disk", "syncs"]
    assert "tq purge" in actual["disk"].text
    assert "faster disk" in actual["syncs"].text


@pytest.mark.parametrize(
    ("days", "expected_text"), [(90, "in 90 days"), (10, "expires in 10 days"), (-1, "has expired")]
)
def test_certificate_expiry_is_reported(disk: RealDisk, tmp_path: Path, days: int, expected_text: str) -> None:
    now = datetime.datetime.now(datetime.UTC)
    ca = trustme.CA()
    leaf = ca.issue_cert(
        "n1", not_before=now - datetime.timedelta(days=5), not_after=now + datetime.timedelta(days=days, minutes=5)
    )
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    leaf.cert_chain_pems[0].write_to_path(str(cert))
    leaf.private_key_pem.write_to_path(str(key))
    key.chmod(0o600)
    actual = run_checks(disk, deep=False, tls=config.TlsSection(str(cert), str(cert), str(key)))["certificates"]
    assert expected_text in actual.text
    assert actual.is_problem == (days < 30)


def test_restored_directory_is_healthy(tmp_path: Path) -> None:
    disk = RealDisk(str(tmp_path / "data"))
    restore.begin(disk, RealRandom(), "n1")
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        store.checkpoint(1_000)
    restore.finish(disk, RealRandom(), 1_000)
    assert not run_checks(disk, deep=False)["log"].is_problem


def test_store_without_checksums_is_a_note(disk: RealDisk) -> None:
    actual = run_checks(disk)["checksums"]
    assert (actual.is_note, actual.is_problem, "tq compact" in actual.text) == (True, False, True)


def test_deep_check_verifies_row_checksums(disk: RealDisk) -> None:
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        store.add_checksums_if_small()
        store.txn.put(Table.SPECS, b"id", b"pay 1000")
        store.checkpoint(5)
    actual = run_checks(disk)
    assert (actual["store"].is_problem, actual["checksums"].is_note) == (False, False)
    corruption.flip(Path(disk.root), b"pay 1000")
    assert corruption.names_remedy(run_checks(disk)["store"].text)


def test_commit_that_a_power_loss_tore_is_not_corruption(disk: RealDisk, tmp_path: Path) -> None:
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        store.checkpoint(5)
        store.txn.put(Table.SPECS, b"id", b"never synced")
        store.begin_checkpoint(6)
        crashed = shutil.copytree(disk.root, tmp_path / "crashed")
    corruption.zero_pages(crashed, b"never synced")
    assert not run_checks(RealDisk(str(crashed)))["store"].is_problem


def test_running_node_is_checked_without_lmdbs_reader_table(disk: RealDisk) -> None:
    """LMDB identifies readers by their process IDs, which can be equal in two containers."""
    disk.lock()
    with closing(LmdbStore.open(disk, "store", RealClock())) as store, closing(store.copy()):
        assert not {"store", "log"} & set(wrong(run_checks(disk)))
