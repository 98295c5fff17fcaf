"""Tests for ``tq backup`` and ``tq restore``, with a fake cluster and real files."""

import os
import re
import shutil
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import NoReturn

import pytest

from tests.support.stored_tasks import iter_tasks, open_state
from tests.unit.broker.rig import task
from tests.unit.cli.fake import NOW, FakeClient, run
from tq.broker.offline import rebuild, restore
from tq.cli.commands import backup
from tq.cli.commands.backup import ATTEMPTS_MAX
from tq.client.models import BackupPart
from tq.errors import BrokerUnavailable, ConfigError, DataDamaged, NotFound
from tq.raft.log.recovery import create_restored_journal, open_journal
from tq.raft.log.voter_lists import MemberRecord, encode
from tq.raft.membership.bootstrap import Identity, begin_joining, begin_restoring, read_identity
from tq.raft.snapshot_incoming import IncomingSnapshot
from tq.raft.snapshots import SnapshotId
from tq.statemachine.access.keyring import Keyring
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.commands import Claim, ClusterForm, KeyCreate, SessionOpen, Submit, Timer
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealClock, RealDisk, RealRandom

PART_BYTES = 10_000
MEMBERS = [[id, f"{id}:2", f"{id}:1"] for id in ("n1", "n2", "n3", "n4")]
SESSION = b"s" * 16
KEY = KeyCreate("kkkkkkkkkkkk", "ci", ["sha256", bytes(32)], ["submit"], [], 86_400_000, None, "ann")


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """Return a store snapshot with two pending tasks and one running task."""
    disk = RealDisk(str(tmp_path_factory.mktemp("node")))
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        StateMachine(store.txn).apply(
            88,
            encode_entry(
                1_000,
                [
                    Submit([task(1), task(2), task(3)], False),
                    KEY,
                    SessionOpen(SESSION, "w", ["work"], ["default"]),
                    Claim(SESSION, 1, [], 1),
                ],
            ),
        )
        store.checkpoint(88)
        with closing(store.copy()) as copy:
            return b"".join(iter(copy.read, b""))


class Cluster(FakeClient):
    """A fake cluster that serves ``state``. The first ``losses`` downloads fail after ``good`` chunks."""

    def __init__(self, state: bytes, losses: int = 0, good: int = 2) -> None:
        super().__init__()
        self.state = state
        self.losses = losses
        self.good = good
        self.served = 0

    def read_backup(self, backup: bytes | None = None, offset: int = 0) -> BackupPart:
        if backup is None:
            self.served = 0
            return BackupPart(b"b" * 16, 88, None, b"", b"")
        if self.served == self.good and self.losses:
            self.losses -= 1
            raise NotFound("no such backup")
        self.served += 1
        digest = blake2b(self.state, digest_size=32).digest()
        members = [] if offset else MEMBERS
        return BackupPart(backup, 88, len(self.state), digest, self.state[offset : offset + PART_BYTES], members)


@pytest.fixture
def file(tmp_path: Path, state: bytes) -> Path:
    file = tmp_path / "tq.backup"
    assert run(Cluster(state), "backup", str(file)).exit_code == 0
    return file


def config_of(folder: Path) -> Path:
    config = folder / "n1.toml"
    config.write_text(f'[node]\nid = "n1"\ndata_dir = "{folder / "data"}"\n')
    return config


def test_slow_backup_reports_progress_and_survives_a_timeout(tmp_path: Path, state: bytes) -> None:
    class SlowCluster(Cluster):
        clock_s = 0.0
        reads = 0

        def read_backup(self, backup=None, offset=0):
            self.clock_s += 60
            self.reads += 1
            if self.reads == 2:
                return BackupPart(backup, 88, None, b"", b"", (), [1 << 20, 4 << 20])
            if self.reads == 5:
                raise BrokerUnavailable("no response", detail={"sent": True})
            assert backup is not None or self.reads == 1, "the download must not start again"
            return super().read_backup(backup, offset)

    cluster = SlowCluster(state)
    done = run(cluster, "backup", str(tmp_path / "tq.backup"), now=lambda: cluster.clock_s)
    assert done.exit_code == 0, done.stderr
    lines = [" ".join(line.split()) for line in done.stderr.splitlines()]
    assert lines[0] == "preparing: 1.0 of 4.0 MiB, about 3 min left"
    assert lines[-2].startswith("downloading: ")


def test_compact_shrinks_a_stopped_node_only(tmp_path: Path) -> None:
    config, disk = config_of(tmp_path), RealDisk(str(tmp_path / "data"))
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        store.txn.put(Table.SPECS, b"large", bytes(5 << 20))
        store.checkpoint(1)
        store.txn.put(Table.SPECS, b"large", b"small")
        store.checkpoint(2)
    file = tmp_path / "data/store/data.mdb"
    disk.lock()
    assert run(FakeClient(), "compact", "--config", str(config)).exit_code == 2
    disk.unlock()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RealDisk, "free_bytes", lambda _disk: 1_000)
        assert run(FakeClient(), "compact", "--config", str(config)).exit_code == 1
    assert file.stat().st_size > 5 << 20
    assert run(FakeClient(), "compact", "--config", str(config)).exit_code == 0
    assert file.stat().st_size < 100_000
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        assert (store.checkpointed_index, store.txn.get(Table.SPECS, b"large")) == (2, b"small")


def test_backup_file_is_complete_or_absent(tmp_path: Path, state: bytes) -> None:
    file = tmp_path / "tq.backup"
    done = run(Cluster(state, losses=ATTEMPTS_MAX - 1), "backup", str(file))
    assert done.exit_code == 0, done.stderr
    assert "index 88" in done.stderr
    assert (file.stat().st_mode & 0o777) == 0o600
    complete = file.read_bytes()
    failed = run(Cluster(state, losses=ATTEMPTS_MAX), "backup", str(file))
    assert failed.exit_code == 1
    assert file.read_bytes() == complete, "the previous backup is kept"
    assert [path.name for path in tmp_path.iterdir()] == ["tq.backup"]
    result = run(FakeClient(), "backup", "--verify", str(file), "-o", "json")
    assert '"index": 88' in result.stdout


def test_backup_without_a_leader_warns(tmp_path: Path, state: bytes) -> None:
    cluster = Cluster(state)
    cluster.responses["list"] = BrokerUnavailable("nobody leads", detail={"sent": True})
    done = run(cluster, "backup", str(tmp_path / "b"))
    assert done.exit_code == 0
    assert "may be missing" in done.stderr


def test_unreachable_cluster_fails_without_a_leader_warning(tmp_path: Path, state: bytes) -> None:
    cluster = Cluster(state)
    cluster.responses["list"] = BrokerUnavailable("cannot reach b:1", detail={"sent": False})
    for target in (tmp_path / "b", "-"):
        result = run(cluster, "backup", str(target))
        assert (result.exit_code, result.stdout) == (3, "")
        assert result.stderr.startswith("tq: cannot reach b:1")


def test_backup_does_not_overwrite_other_files(tmp_path: Path, state: bytes) -> None:
    config = config_of(tmp_path)
    before = config.read_text()
    refused = run(Cluster(state), "backup", str(config))
    assert refused.exit_code == 2
    assert "is not a backup" in refused.stderr
    assert config.read_text() == before


def test_backup_to_a_fifo_suggests_a_dash(tmp_path: Path, state: bytes) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert "use -" in run(Cluster(state), "backup", str(tmp_path / "pipe")).stderr


def test_broken_pipe_reports_an_incomplete_backup(state: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(state, losses=1)
    monkeypatch.setattr(backup, "close_output", lambda: None)
    monkeypatch.setattr(backup, "_iter_chunks", _broken_pipe)
    failed = run(cluster, "backup", "-")
    assert failed.exit_code == 1
    assert "is incomplete" in failed.stderr


def _broken_pipe(*_: object, **__: object) -> NoReturn:
    raise BrokenPipeError


def test_backup_is_not_written_to_a_terminal(state: bytes) -> None:
    assert run(Cluster(state), "backup", "-", terminal=True).exit_code == 2
    piped = run(Cluster(state), "backup", "-")
    assert piped.exit_code == 0
    assert piped.stdout_bytes.endswith(state)


def broken(complete: bytes) -> dict[str, bytes]:
    middle = len(complete) // 2
    return {
        "is not a tq backup": b"something else",
        "ends inside its header": complete[:15],
        "header is corrupt": complete[:40] + b"!" + complete[41:],
        "is incomplete: ": complete[:-1],
        "is corrupt": complete[:middle] + bytes([complete[middle] ^ 1]) + complete[middle + 1 :],
        "reads only format": complete[:11] + b"\x09" + complete[12:],
    }


def test_corrupt_backup_is_reported_and_leaves_no_files(tmp_path: Path, file: Path) -> None:
    config = config_of(tmp_path)
    for expected, data in {**broken(file.read_bytes()), "checksum does not match": file.read_bytes() + b"x"}.items():
        bad = tmp_path / "bad"
        bad.write_bytes(data)
        for command in (["backup", "--verify", str(bad)], ["restore", str(bad), "--config", str(config)]):
            result = run(FakeClient(), *command)
            assert result.exit_code == 1, expected
            assert expected in result.stderr
        assert [path.name for path in (tmp_path / "data").iterdir()] == ["lock"]
    assert run(FakeClient(), "restore", str(file), "--config", str(config)).exit_code == 0


def test_restore_makes_all_unfinished_tasks_pending(tmp_path: Path, file: Path) -> None:
    config = config_of(tmp_path)
    done = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert "3 pending" in done.stderr
    with open_state(str(tmp_path / "data")) as txn:
        assert [task_view["state"] for task_view in iter_tasks(txn, {})] == ["pending"] * 3
    again = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert again.exit_code == 2
    assert "a restore never overwrites data" in again.stderr


@pytest.mark.parametrize("is_preserved", [True, False])
def test_restore_lists_or_omits_api_keys(tmp_path: Path, file: Path, is_preserved: bool) -> None:
    done = run(
        FakeClient(),
        "restore",
        str(file),
        "--config",
        str(config_of(tmp_path)),
        *([] if is_preserved else ["--without-keys"]),
    )
    assert done.exit_code == 0
    assert ("valid: ci. " in done.stderr) == is_preserved
    with open_state(str(tmp_path / "data")) as txn:
        assert list(Keyring(txn).keys) == (["kkkkkkkkkkkk"] if is_preserved else [])
        timers = [key for key, _ in txn.scan(Table.TIMERS, b"\0", None, 100) if key[0] == Timer.KEY]
        assert len(timers) == is_preserved


def test_restore_prints_the_old_peers_if_they_differ(tmp_path: Path, file: Path) -> None:
    """Only three of the four old nodes are printed, because an even number cannot form a cluster."""
    config = config_of(tmp_path)
    shown = run(FakeClient(), "restore", str(file), "--config", str(config)).stdout
    assert [line.split('"')[1::2] for line in shown.splitlines()[1:-1]] == [list(row) for row in MEMBERS[:3]]
    (tmp_path / "secret").touch()
    text = config.read_text().replace('/data"', '/again"')
    config.write_text(
        f'{text}[tls]\nca_file = "a"\ncert_file = "b"\nkey_file = "c"\n[cluster]\nsecret_file = "secret"\n{shown}'
    )
    again = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert (again.exit_code, again.stdout) == (0, ""), again.stderr
    assert "n2 and n3 with empty data directories" in " ".join(again.stderr.split())
    config.write_text(config.read_text().replace('/again"', '/outdated"').replace("n2", "dead"))
    outdated = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert outdated.stdout == shown
    assert "dead" not in outdated.stderr.splitlines()[-1], "it must not advise starting a replaced machine"


def test_interrupted_restore_starts_again(tmp_path: Path, file: Path) -> None:
    config = config_of(tmp_path)
    run(FakeClient(), "restore", str(file), "--config", str(config))
    disk = RealDisk(str(tmp_path / "data"))
    complete = read_identity(disk)
    assert complete is not None
    assert complete.admitted_index > NOW * 1_000_000
    begin_restoring(disk, RealRandom(), "n1")
    (tmp_path / "data" / "raft" / "left.tmp").touch()
    done = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert not (tmp_path / "data" / "raft" / "left.tmp").exists()


def test_restore_rejects_a_clock_behind_the_backup(tmp_path: Path, state: bytes) -> None:
    """Fencing tokens are derived from the clock."""
    file = tmp_path / "later"
    later = RealClock().wall_ms() / 1000 + 3_600
    assert run(Cluster(state), "backup", str(file), now=lambda: later).exit_code == 0
    refused = run(FakeClient(), "restore", str(file), "--config", str(config_of(tmp_path)))
    assert refused.exit_code == 2
    assert "machine's clock" in refused.stderr


def test_root_restores_as_the_brokers_user(tmp_path: Path, file: Path, broker_owned_dir: Path) -> None:
    config = tmp_path / "n1.toml"
    config.write_text(f'[node]\nid = "n1"\ndata_dir = "{broker_owned_dir}"\n')
    done = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert (broker_owned_dir / "store" / "data.mdb").exists()


# ---- a stopped node ----------------------------------------------------------------------------------------


def _write_stopped_node(folder: Path, *, term: int = 1, more: int = 0) -> None:
    """Write a data directory with one task in its store and two more only in its log, of which one is running.

    Args:
        term: The term of the last log entries.
        more: The number of additional tasks that other nodes do not have.
    """
    disk = RealDisk(str(folder))
    members = {id: MemberRecord(bytes(16), 0, addresses=(f"{id}:2", f"{id}:1")) for id in ("n1", "n2", "n3")}
    commands = [
        [Submit([task(1)], False)],
        [ClusterForm(bytes(16), "shop"), Submit([task(2), task(3)], False)],
        [SessionOpen(SESSION, "w", ["work"], ["default"]), Claim(SESSION, 1, [], 1)],
    ]
    entries = [b"\x01" + encode_entry(1_000, command) for command in commands]
    journal = open_journal(disk, RealRandom(), applied_index=0)
    journal.set_term(term, None)
    entries += [b"\x01" + encode_entry(1_000, [Submit([task(10 * term + number)], False)]) for number in range(more)]
    for index, payload in enumerate([*entries, encode(members, members)], 2):
        journal.append(payload, index, 1 if index == 2 else term)
    journal.sync()
    journal.close()
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        StateMachine(store.txn).apply(2, entries[0][1:])
        store.checkpoint(2)


def test_restore_accepts_a_stopped_nodes_directory(tmp_path: Path) -> None:
    """Entries that exist only in the log are included. The source is unchanged, so it can be restored again."""
    config = config_of(tmp_path)
    old = tmp_path / "old"
    _write_stopped_node(old)
    for _ in range(2):
        done = run(FakeClient(), "restore", str(old), "--config", str(config))
        assert done.exit_code == 0, done.stderr
        assert "cluster shop on n1" in done.stderr
        assert "3 pending" in done.stderr
        assert '{ id = "n3", peer = "n3:2", client = "n3:1" }' in done.stdout
        shutil.rmtree(tmp_path / "data")


def _contents(folder: Path) -> dict[Path, bytes | None]:
    """Every file and directory, except for lock files."""
    return {
        path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*") if "lock" not in path.name
    }


@pytest.mark.parametrize("fault", ["not mounted", "another cluster", "failed write"])
def test_a_failed_restore_leaves_the_own_directory_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    config, data, other = config_of(tmp_path), tmp_path / "data", tmp_path / "other"
    Identity(RealDisk(str(data)), RealRandom(), node_id="n1", peers=[], has_journal=False)
    _write_stopped_node(data)
    (data / "lost-1").mkdir()
    other.mkdir()
    if fault != "not mounted":
        _write_stopped_node(other)
    if fault == "another cluster":
        begin_joining(RealDisk(str(other)), RealRandom(), "n2", b"o" * 16)
    if fault == "failed write":
        monkeypatch.setattr(restore, "prepare_new_cluster", _broken_pipe)
    before = _contents(data)
    failed = run(FakeClient(), "restore", str(data), str(other), "--config", str(config))
    assert failed.exit_code != 0
    assert _contents(data) == before


def test_a_corrupt_backup_leaves_a_directory_with_old_files_unchanged(tmp_path: Path, file: Path) -> None:
    config, data = config_of(tmp_path), tmp_path / "data"
    (data / "lost-1").mkdir(parents=True)
    file.write_bytes(file.read_bytes()[:-100])
    assert run(FakeClient(), "restore", str(file), "--config", str(config)).exit_code == 1
    assert _contents(data) == {data / "lost-1": None}


def test_a_repeated_restore_does_not_switch_to_an_older_directory(tmp_path: Path) -> None:
    config, data, older = config_of(tmp_path), tmp_path / "data", tmp_path / "older"
    _write_stopped_node(data, term=3, more=1)
    _write_stopped_node(older, term=2)
    command = ["restore", str(data), str(older), "--config", str(config)]
    assert run(FakeClient(), *command).exit_code == 0
    before = _contents(data)
    assert run(FakeClient(), *command).exit_code == 2
    assert _contents(data) == before


@pytest.mark.parametrize("killed", ["never", "while moving", "while restoring"])
def test_restore_moves_the_nodes_own_files_aside(tmp_path: Path, killed: str) -> None:
    config, data = config_of(tmp_path), tmp_path / "data"
    _write_stopped_node(data)
    (data / "lost+found").mkdir()
    if killed != "never":
        disk = RealDisk(str(data))
        rebuild.begin(disk, RealRandom(), "n1")
        if killed == "while moving":
            (data / "lost-1" / "store").rename(data / "store")
            (data / "marks").touch()
        else:
            restore.begin(disk, RealRandom(), "n1")
        with pytest.raises(ConfigError):  # A broker must not start with an empty state.
            Identity(disk, RealRandom(), node_id="n1", peers=[], has_journal=False)
    done = run(FakeClient(), "restore", str(data), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert re.search(rf"written at \d.* to {data}/lost-1", " ".join(done.stderr.split()))
    assert (data / "lost+found").is_dir()
    with open_state(str(data)) as txn:
        assert [task_view["state"] for task_view in iter_tasks(txn, {})] == ["pending"] * 3


def test_log_that_diverged_from_a_snapshot_is_ignored(tmp_path: Path, state: bytes) -> None:
    """The node crashed after it received a complete snapshot but before it reset its log."""
    config, old = config_of(tmp_path), tmp_path / "old"
    _write_stopped_node(old, more=90)
    incoming = IncomingSnapshot(RealDisk(str(old)))
    incoming.write_part(SnapshotId(88, 2, len(state), blake2b(state, digest_size=32).digest()), 0, state)
    incoming.publish()
    done = run(FakeClient(), "restore", str(old), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert "up to entry 88 of term 2, with 3 pending tasks" in " ".join(done.stderr.split())
    assert "missing" not in done.stderr


def test_restore_picks_the_directory_with_the_latest_term(tmp_path: Path) -> None:
    """The longest log may belong to a node that was partitioned earlier."""
    config, data, cut_off, latest = config_of(tmp_path), tmp_path / "data", tmp_path / "n2", tmp_path / "n3"
    _write_stopped_node(data, term=2)
    _write_stopped_node(cut_off, more=5)
    _write_stopped_node(latest, term=2, more=1)
    done = run(FakeClient(), "restore", str(cut_off), str(data), str(latest), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    output = " ".join(done.stderr.split())
    assert (
        f"{latest} is complete up to entry 6 of term 2; {data}/lost-1 is complete up to entry 5 of term 2; "
        f"{cut_off} is complete up to entry 10 of term 1"
    ) in output
    assert "up to entry 6 of term 2, with 4 pending tasks" in output


def test_several_sources_must_be_directories_of_one_cluster(tmp_path: Path, file: Path) -> None:
    config, roots = config_of(tmp_path), [tmp_path / "old", tmp_path / "other"]
    for number, root in enumerate(roots):
        _write_stopped_node(root)
        begin_joining(RealDisk(str(root)), RealRandom(), "n1", bytes([number]) * 16)
    refused = run(FakeClient(), "restore", *map(str, roots), "--config", str(config))
    assert "belong to different clusters" in " ".join(refused.stderr.split())
    refused = run(FakeClient(), "restore", str(roots[0]), str(file), "--config", str(config))
    assert f"{file} is not a directory" in " ".join(refused.stderr.split())
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["lock"]


def test_restore_rejects_an_empty_or_locked_directory(tmp_path: Path) -> None:
    config, old = config_of(tmp_path), tmp_path / "old"
    old.mkdir()
    assert "is not a tq data directory" in run(FakeClient(), "restore", str(old), "--config", str(config)).stderr
    _write_stopped_node(old)
    disk = RealDisk(str(old))
    disk.lock()
    refused = run(FakeClient(), "restore", str(old), "--config", str(config))
    disk.unlock()
    assert refused.exit_code == 2
    assert "in use by a running broker" in refused.stderr
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["lock"]


def test_restore_warns_about_a_corrupt_log(tmp_path: Path) -> None:
    config, old = config_of(tmp_path), tmp_path / "old"
    _write_stopped_node(old)
    for file in (old / "raft").glob("*.seg"):
        file.unlink()
    done = run(FakeClient(), "restore", str(old), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert "1 pending" in done.stderr
    assert "later changes are missing" in " ".join(done.stderr.split())


def test_restore_warns_about_a_gap_between_store_and_log(tmp_path: Path) -> None:
    """This happens if the store was lost and a later start created an empty one."""
    config, old = config_of(tmp_path), tmp_path / "old"
    _write_stopped_node(old)
    shutil.rmtree(old / "raft")
    create_restored_journal(RealDisk(str(old)), RealRandom(), 50)
    done = run(FakeClient(), "restore", str(old), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    gap = "ends at entry 2, but its Raft log starts after entry 50"
    assert gap in " ".join(done.stderr.split())
    with pytest.raises(DataDamaged, match=gap), open_state(str(old)):
        pass
