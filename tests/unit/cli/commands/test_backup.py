"""tq backup and tq restore, with a cluster that is played, and real files and directories."""

from __future__ import annotations

import os
import re
import shutil
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import NoReturn

import pytest

from tests.unit.broker.rig import task
from tests.unit.cli.fake import NOW, FakeClient, run
from tq.broker.offline import read_tasks, rebuild, restore
from tq.cli.commands import backup
from tq.cli.commands.backup import ATTEMPTS_MAX
from tq.client.models import BackupPart
from tq.errors import BrokerUnavailable, ConfigError, DataDamaged, NotFound, Unsupported
from tq.raft.log.recovery import create_restored_journal, open_journal
from tq.raft.log.voter_lists import MemberRecord, encode
from tq.raft.membership.bootstrap import Identity, begin_joining, begin_restoring, read_identity
from tq.raft.snapshots import IncomingSnapshot, SnapshotId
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
    """Two tasks wait, one runs."""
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
        with closing(store.copy(10_000)) as copy:
            return b"".join(iter(copy.read, b""))


class Cluster(FakeClient):
    """Has ``state``, and after ``good`` parts another broker answers, as often as ``losses`` says."""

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


def test_it_is_whole_or_not_there(tmp_path: Path, state: bytes) -> None:
    file = tmp_path / "tq.backup"
    done = run(Cluster(state, losses=ATTEMPTS_MAX - 1), "backup", str(file))
    assert done.exit_code == 0, done.stderr
    assert "index 88" in done.stderr
    assert (file.stat().st_mode & 0o777) == 0o600
    whole = file.read_bytes()
    failed = run(Cluster(state, losses=ATTEMPTS_MAX), "backup", str(file))
    assert failed.exit_code == 1
    assert file.read_bytes() == whole, "the one that was there stays"
    assert [path.name for path in tmp_path.iterdir()] == ["tq.backup"]
    told = run(FakeClient(), "backup", "--verify", str(file), "-o", "json")
    assert '"index": 88' in told.stdout


def test_without_a_leader_it_is_made_with_a_warning(tmp_path: Path, state: bytes) -> None:
    cluster = Cluster(state)
    cluster.responses["list"] = BrokerUnavailable("nobody leads", detail={"sent": True})
    done = run(cluster, "backup", str(tmp_path / "b"))
    assert done.exit_code == 0
    assert "may be missing" in done.stderr


def test_where_no_broker_is_reached_nothing_is_said_of_a_leader(tmp_path: Path, state: bytes) -> None:
    cluster = Cluster(state)
    cluster.responses["list"] = BrokerUnavailable("cannot reach b:1", detail={"sent": False})
    for target in (tmp_path / "b", "-"):
        found = run(cluster, "backup", str(target))
        assert (found.exit_code, found.stdout) == (3, "")
        assert found.stderr.startswith("tq: cannot reach b:1")


def test_a_broker_without_backups_is_named(tmp_path: Path, state: bytes) -> None:
    cluster = Cluster(state)
    cluster.read_backup = _not_known  # type: ignore[method-assign]
    failed = run(cluster, "backup", str(tmp_path / "b"))
    assert failed.exit_code == 1
    assert "--brokers" in failed.stderr
    assert list(tmp_path.iterdir()) == []


def _not_known(*_: object) -> BackupPart:
    raise Unsupported("request type 0x18 is not known")


def test_what_is_no_backup_is_not_replaced(tmp_path: Path, state: bytes) -> None:
    config = config_of(tmp_path)
    before = config.read_text()
    refused = run(Cluster(state), "backup", str(config))
    assert refused.exit_code == 2
    assert "is not a backup" in refused.stderr
    assert config.read_text() == before


def test_a_pipe_is_named_by_a_dash(tmp_path: Path, state: bytes) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert "use -" in run(Cluster(state), "backup", str(tmp_path / "pipe")).stderr


def test_a_reader_that_stops_has_no_backup(state: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(state, losses=1)
    monkeypatch.setattr(backup, "close_output", lambda: None)
    monkeypatch.setattr(backup, "_iter_chunks", _broken_pipe)
    failed = run(cluster, "backup", "-")
    assert failed.exit_code == 1
    assert "is incomplete" in failed.stderr


def _broken_pipe(*_: object, **__: object) -> NoReturn:
    raise BrokenPipeError


def test_a_terminal_gets_none(state: bytes) -> None:
    assert run(Cluster(state), "backup", "-", terminal=True).exit_code == 2
    piped = run(Cluster(state), "backup", "-")
    assert piped.exit_code == 0
    assert piped.stdout_bytes.endswith(state)


def broken(whole: bytes) -> dict[str, bytes]:
    middle = len(whole) // 2
    return {
        "is not a tq backup": b"something else",
        "ends inside its header": whole[:15],
        "header is corrupt": whole[:40] + b"!" + whole[41:],
        "is incomplete: ": whole[:-1],
        "is corrupt": whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :],
        "reads only format": whole[:11] + b"\x09" + whole[12:],
    }


def test_a_broken_one_is_told_and_leaves_no_trace(tmp_path: Path, file: Path) -> None:
    config = config_of(tmp_path)
    for words, data in {**broken(file.read_bytes()), "checksum does not match": file.read_bytes() + b"x"}.items():
        bad = tmp_path / "bad"
        bad.write_bytes(data)
        for command in (["backup", "--verify", str(bad)], ["restore", str(bad), "--config", str(config)]):
            told = run(FakeClient(), *command)
            assert told.exit_code == 1, words
            assert words in told.stderr
        assert [path.name for path in (tmp_path / "data").iterdir()] == ["lock"]
    assert run(FakeClient(), "restore", str(file), "--config", str(config)).exit_code == 0


def test_a_restored_directory_has_all_tasks_in_line(tmp_path: Path, file: Path) -> None:
    config = config_of(tmp_path)
    done = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert "3 pending" in done.stderr
    with read_tasks.open_state(str(tmp_path / "data")) as txn:
        assert [found["state"] for found in read_tasks.iter_tasks(txn, {})] == ["pending"] * 3
    again = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert again.exit_code == 2
    assert "a restore never overwrites data" in again.stderr


@pytest.mark.parametrize("is_kept", [True, False])
def test_keys_come_back_and_are_named_or_stay_away(tmp_path: Path, file: Path, is_kept: bool) -> None:
    done = run(
        FakeClient(),
        "restore",
        str(file),
        "--config",
        str(config_of(tmp_path)),
        *([] if is_kept else ["--without-keys"]),
    )
    assert done.exit_code == 0
    assert ("valid: ci. " in done.stderr) == is_kept
    with read_tasks.open_state(str(tmp_path / "data")) as txn:
        assert list(Keyring(txn).keys) == (["kkkkkkkkkkkk"] if is_kept else [])
        timers = [key for key, _ in txn.scan(Table.TIMERS, b"\0", None, 100) if key[0] == Timer.KEY]
        assert len(timers) == is_kept


def test_the_nodes_of_the_old_cluster_are_shown_if_the_new_one_has_others(tmp_path: Path, file: Path) -> None:
    """Three of four: a spare forms no cluster with them."""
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


def test_one_that_was_cut_short_is_made_anew(tmp_path: Path, file: Path) -> None:
    config = config_of(tmp_path)
    run(FakeClient(), "restore", str(file), "--config", str(config))
    disk = RealDisk(str(tmp_path / "data"))
    whole = read_identity(disk)
    assert whole is not None
    assert whole.admitted_index > NOW * 1_000_000
    begin_restoring(disk, RealRandom(), "n1")
    (tmp_path / "data" / "raft" / "left.tmp").touch()
    done = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert not (tmp_path / "data" / "raft" / "left.tmp").exists()


def test_a_clock_that_is_behind_the_backup_is_refused(tmp_path: Path, state: bytes) -> None:
    """Fences follow it."""
    file = tmp_path / "later"
    later = RealClock().wall_ms() / 1000 + 3_600
    assert run(Cluster(state), "backup", str(file), now=lambda: later).exit_code == 0
    refused = run(FakeClient(), "restore", str(file), "--config", str(config_of(tmp_path)))
    assert refused.exit_code == 2
    assert "machine's clock" in refused.stderr


def test_root_restores_for_the_user_of_the_broker(tmp_path: Path, file: Path, broker_owned_dir: Path) -> None:
    config = tmp_path / "n1.toml"
    config.write_text(f'[node]\nid = "n1"\ndata_dir = "{broker_owned_dir}"\n')
    done = run(FakeClient(), "restore", str(file), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert (broker_owned_dir / "store" / "data.mdb").exists()


# ---- a stopped node ----------------------------------------------------------------------------------------


def _stopped(folder: Path, *, term: int = 1, more: int = 0) -> None:
    """One task is in its store, two more are in its log alone, of which one runs.

    Args:
        term: of its last entries. more: tasks in it that the others lack.
    """
    disk = RealDisk(str(folder))
    seats = {id: MemberRecord(bytes(16), 0, addresses=(f"{id}:2", f"{id}:1")) for id in ("n1", "n2", "n3")}
    commands = [
        [Submit([task(1)], False)],
        [ClusterForm(bytes(16), "shop"), Submit([task(2), task(3)], False)],
        [SessionOpen(SESSION, "w", ["work"], ["default"]), Claim(SESSION, 1, [], 1)],
    ]
    entries = [b"\x01" + encode_entry(1_000, each) for each in commands]
    journal = open_journal(disk, RealRandom(), applied_index=0)
    journal.set_term(term, None)
    entries += [b"\x01" + encode_entry(1_000, [Submit([task(10 * term + number)], False)]) for number in range(more)]
    for index, payload in enumerate([*entries, encode(seats, seats)], 2):
        journal.append(payload, index, 1 if index == 2 else term)
    journal.sync()
    journal.close()
    with closing(LmdbStore.open(disk, "store", RealClock())) as store:
        StateMachine(store.txn).apply(2, entries[0][1:])
        store.checkpoint(2)


def test_the_directory_of_a_stopped_node_will_do(tmp_path: Path) -> None:
    """What is in its log alone comes, too; it stays as it is, and another node may have it."""
    config = config_of(tmp_path)
    old = tmp_path / "old"
    _stopped(old)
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
    _stopped(data)
    (data / "lost-1").mkdir()
    other.mkdir()
    if fault != "not mounted":
        _stopped(other)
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
    _stopped(data, term=3, more=1)
    _stopped(older, term=2)
    command = ["restore", str(data), str(older), "--config", str(config)]
    assert run(FakeClient(), *command).exit_code == 0
    before = _contents(data)
    assert run(FakeClient(), *command).exit_code == 2
    assert _contents(data) == before


@pytest.mark.parametrize("killed", ["never", "while moving", "while restoring"])
def test_its_own_directory_is_put_aside(tmp_path: Path, killed: str) -> None:
    config, data = config_of(tmp_path), tmp_path / "data"
    _stopped(data)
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
    with read_tasks.open_state(str(data)) as txn:
        assert [found["state"] for found in read_tasks.iter_tasks(txn, {})] == ["pending"] * 3


def test_a_log_that_diverged_from_a_snapshot_does_not_count(tmp_path: Path, state: bytes) -> None:
    """The node died when the snapshot was whole, before its log began anew."""
    config, old = config_of(tmp_path), tmp_path / "old"
    _stopped(old, more=90)
    incoming = IncomingSnapshot(RealDisk(str(old)))
    incoming.write_part(SnapshotId(88, 2, len(state), blake2b(state, digest_size=32).digest()), 0, state)
    assert incoming.finish()
    done = run(FakeClient(), "restore", str(old), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert "up to entry 88 of term 2, with 3 pending tasks" in " ".join(done.stderr.split())
    assert "missing" not in done.stderr


def test_of_several_directories_the_one_of_the_latest_term_counts(tmp_path: Path) -> None:
    """The longest log may be that of a node that was cut off before."""
    config, data, cut_off, latest = config_of(tmp_path), tmp_path / "data", tmp_path / "n2", tmp_path / "n3"
    _stopped(data, term=2)
    _stopped(cut_off, more=5)
    _stopped(latest, term=2, more=1)
    done = run(FakeClient(), "restore", str(cut_off), str(data), str(latest), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    said = " ".join(done.stderr.split())
    assert (
        f"{latest} is complete up to entry 6 of term 2; {data}/lost-1 is complete up to entry 5 of term 2; "
        f"{cut_off} is complete up to entry 10 of term 1"
    ) in said
    assert "up to entry 6 of term 2, with 4 pending tasks" in said


def test_several_sources_are_directories_of_one_cluster(tmp_path: Path, file: Path) -> None:
    config, roots = config_of(tmp_path), [tmp_path / "old", tmp_path / "other"]
    for number, root in enumerate(roots):
        _stopped(root)
        begin_joining(RealDisk(str(root)), RealRandom(), "n1", bytes([number]) * 16)
    refused = run(FakeClient(), "restore", *map(str, roots), "--config", str(config))
    assert "belong to different clusters" in " ".join(refused.stderr.split())
    refused = run(FakeClient(), "restore", str(roots[0]), str(file), "--config", str(config))
    assert f"{file} is not a directory" in " ".join(refused.stderr.split())
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["lock"]


def test_a_directory_that_is_in_use_or_has_nothing(tmp_path: Path) -> None:
    config, old = config_of(tmp_path), tmp_path / "old"
    old.mkdir()
    assert "is not a tq data directory" in run(FakeClient(), "restore", str(old), "--config", str(config)).stderr
    _stopped(old)
    disk = RealDisk(str(old))
    disk.lock()
    refused = run(FakeClient(), "restore", str(old), "--config", str(config))
    disk.unlock()
    assert refused.exit_code == 2
    assert "in use by a running broker" in refused.stderr
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["lock"]


def test_a_damaged_log_is_told(tmp_path: Path) -> None:
    config, old = config_of(tmp_path), tmp_path / "old"
    _stopped(old)
    for file in (old / "raft").glob("*.seg"):
        file.unlink()
    done = run(FakeClient(), "restore", str(old), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    assert "1 pending" in done.stderr
    assert "all later changes are missing" in " ".join(done.stderr.split())


def test_a_log_that_does_not_continue_the_store_is_told(tmp_path: Path) -> None:
    """The store was lost, say, and a start has made an empty one."""
    config, old = config_of(tmp_path), tmp_path / "old"
    _stopped(old)
    shutil.rmtree(old / "raft")
    create_restored_journal(RealDisk(str(old)), RealRandom(), 50)
    done = run(FakeClient(), "restore", str(old), "--config", str(config))
    assert done.exit_code == 0, done.stderr
    gap = "ends at entry 2, but its Raft log starts after entry 50"
    assert gap in " ".join(done.stderr.split())
    with pytest.raises(DataDamaged, match=gap), read_tasks.open_state(str(old)):
        pass
