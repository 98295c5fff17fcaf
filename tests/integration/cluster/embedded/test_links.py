"""Root never writes through a link that another user could have placed in a queue or data directory."""

import os
import shutil
import socket
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import lmdb
import pytest

from tq import App, portability
from tq.broker.embedded.main import _prepare_admin_key
from tq.broker.run import open_disk
from tq.errors import TqError
from tq.net.embedded.directory import create_queue
from tq.net.embedded.shared_broker import SharedBroker, block_on
from tq.store.lmdb_intake import LmdbIntake
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk
from tq.util.atomic_write import replace, replace_data_file
from tq.util.queue_directory import QueueDirectory
from tq.worker.embedded.worker import Presence

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="acting as other users needs root")

USER = 61_711
INDEXES = count(1)


def run_queue(queue):
    app = App(timeout=60)

    @app.task(name="one")
    def one() -> int:
        return 1

    with app.embedded(queue):
        assert one.submit().result(60) == 1


def open_store(queue):
    with closing(LmdbStore.open(RealDisk(str(queue)), "store", RealClock())) as store:
        store.checkpoint(next(INDEXES))


def open_file(name):
    def use(queue):
        with closing(RealDisk(str(queue)).open(name)) as file:
            file.append(b"data")

    return use


def lock(name):
    return lambda queue: QueueDirectory(str(queue)).open_lock(name).close()


def reserve(queue):
    disk = open_disk(str(queue))
    disk.reserve(1)
    disk.unlock()


def write_log(queue):
    with os.fdopen(QueueDirectory(str(queue)).open_log(), "wb") as log:
        log.write(b"line")


def write_record(queue):
    replace_data_file(str(queue / "broker.json"), b"{}")


def write_key(queue):
    _prepare_admin_key(QueueDirectory(str(queue)))


def report_presence(queue):
    Presence(QueueDirectory(str(queue)), "worker").lock.close()


# Each name that tq opens or passes through, and the code that does so.
USES = {
    "lock": reserve,
    "users.lock": lock("users.lock"),
    "broker.lock": lock("broker.lock"),
    "start.lock": lock("start.lock"),
    "problems.lock": lock("problems.lock"),
    "broker.log": write_log,
    "broker.json": write_record,
    "broker.json.new": write_record,
    "admin.key": write_key,
    "admin.key.new": write_key,
    ".gitignore": lambda queue: create_queue(f"embedded:{queue}", is_quiet=True),
    "identity": open_file("identity"),
    "workers/": report_presence,
    "workers/worker": report_presence,
    "raft/": open_file("raft/file"),
    "raft/file": open_file("raft/file"),
    "store/": open_store,
    "store/data.mdb": open_store,
    "store/lock.mdb": open_store,
    "store.new/": open_store,
    "store.next/": lambda queue: LmdbIntake(RealDisk(str(queue)), "store").drop(),
}


@pytest.fixture
def queue(tmp_path):
    (tmp_path / "queue").mkdir(0o700)
    return tmp_path / "queue"


@pytest.fixture
def private(tmp_path):
    """A directory of root's that holds a valid store, so that no format check protects its files."""
    open_store(tmp_path)
    private = (tmp_path / "store").rename(tmp_path / "private")
    (private / "file").write_bytes(b"private")
    (private / "file").chmod(0o600)
    return private


def read_tree(directory):
    return {
        path: (path.stat().st_mode, path.is_file() and path.read_bytes()) for path in [directory, *directory.rglob("*")]
    }


def place_link(path, target, kind):
    """Create a link as another user could, in a directory that this user can change."""
    path.parent.mkdir(exist_ok=True)
    if kind == "hard":
        path.hardlink_to(target)
    else:
        path.symlink_to(target.with_name("missing") if kind == "dangling" else target)
    if kind in ("symbolic", "dangling"):
        os.lchown(path, USER, USER)  # It stays untrusted after root has taken the directory over.
    else:
        os.chown(path.parent, USER, USER)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        (name, kind)
        for name in USES
        for kind in ("symbolic", "dangling", "moved from root", "hard")
        if not (kind == "hard" and name.endswith("/"))
    ],
)
def test_target_of_another_users_link_is_unchanged(queue, private, name, kind):
    if name.startswith("store/"):
        open_store(queue)
        shutil.move(queue / name, queue / "old")
    target = private if name.endswith("/") else private / ("data.mdb" if name == "store/data.mdb" else "file")
    place_link(queue / name, target, kind)
    before = read_tree(private)
    with suppress(OSError, TqError):
        USES[name](queue)
    assert read_tree(private) == before


@pytest.mark.parametrize("name", ["raft", "store", "workers", "lock", "broker.log", "broker.json", "store/lock.mdb"])
def test_roots_own_link_is_followed(queue, private, name):
    use = USES.get(name) or USES[f"{name}/"]
    if name == "store/lock.mdb":
        open_store(queue)
        (queue / name).unlink()
    (queue / name).symlink_to(private if f"{name}/" in USES else private / "file")
    before = read_tree(private)
    use(queue)
    assert read_tree(private) != before


def test_owners_own_link_is_followed(queue, private, monkeypatch):
    place_link(queue / "raft", private, "symbolic")
    monkeypatch.setattr(os, "geteuid", lambda: USER)
    open_file("raft/file")(queue)
    assert (private / "file").read_bytes() == b"privatedata"


@pytest.mark.parametrize("use", [reserve, run_queue])
def test_users_link_on_the_path_leads_only_to_that_users_directory(tmp_path, queue, use):
    (queue / "users.lock").touch()
    place_link(tmp_path / "current", tmp_path, "symbolic")
    with pytest.raises(TqError, match=str(tmp_path / "current")):
        use(tmp_path / "current/queue")
    assert os.listdir(queue) == ["users.lock"]
    os.chown(tmp_path, USER, USER)
    os.chown(queue, USER, USER)
    use(tmp_path / "current/queue")


@pytest.mark.parametrize(
    "change",
    [
        lambda disk: disk.open("new", create=True),
        lambda disk: disk.make_directory("new"),
        lambda disk: disk.rename("file", "new"),
        lambda disk: disk.remove("file"),
        lambda disk: disk.lock(),
        lambda disk: QueueDirectory(disk.root).remove("file"),
        lambda disk: QueueDirectory(disk.root).make_private(),
    ],
)
def test_directory_that_is_replaced_while_in_use_is_rejected(queue, private, change):
    disk = RealDisk(str(queue))
    queue.rmdir()
    place_link(queue, private, "symbolic")
    with pytest.raises(portability.UntrustedLink):
        change(disk)


@pytest.mark.parametrize("name", ["store", "store/data.mdb", "store/lock.mdb"])
def test_link_that_appears_just_before_lmdb_opens_is_not_followed(queue, private, monkeypatch, name):
    open_store(queue)
    os.chown((queue / name).parent, USER, USER)
    real_open = lmdb.open

    def open_late(*args, **kwargs):
        (queue / name).rename(queue / "old")
        place_link(queue / name, private / Path(name).relative_to("store"), "symbolic")
        return real_open(*args, **kwargs)

    monkeypatch.setattr(lmdb, "open", open_late)
    (private / "lock.mdb").write_bytes(b"private")
    before = read_tree(private)
    with suppress(OSError, TqError):
        open_store(queue)
    assert read_tree(private) == before


@pytest.mark.parametrize("exposed", ["", "first"])
def test_two_stores_open_in_another_users_directory(queue, exposed):
    disk = RealDisk(str(queue))
    LmdbStore.open(disk, "first", RealClock()).close()
    os.chown(queue / exposed, USER, USER)
    with closing(LmdbStore.open(disk, "first", RealClock())), closing(LmdbStore.open(disk, "second", RealClock())):
        # LMDB's own lock must survive, or another process would reset the readers' table.
        assert f":{(queue / 'first/lock.mdb').stat().st_ino} " in Path("/proc/locks").read_text()


def test_store_of_a_group_opens_without_a_temporary_directory(queue, monkeypatch):
    open_store(queue)
    (queue / "store").chmod(0o770)  # Kubernetes does this for `fsGroup`, often with a read-only root file system.
    monkeypatch.setattr("tempfile.tempdir", str(queue / "missing"))
    open_store(queue)


def test_making_a_directory_private_does_not_legitimize_a_hard_link(queue, private):
    queue.chmod(0o777)
    (queue / "lock").hardlink_to(private / "file")
    create_queue(f"embedded:{queue}", is_quiet=True)
    with pytest.raises(TqError, match=str(queue / "lock")):
        reserve(queue)


def test_nothing_connects_through_another_users_link(queue, monkeypatch):
    create_queue(f"embedded:{queue}", is_quiet=True)
    monkeypatch.chdir(queue.parent)
    with socket.socket(socket.AF_UNIX) as other:
        other.bind("other")
        other.listen()
        place_link(queue / "queue.sock", queue.parent / "other", "symbolic")
        broker = SharedBroker(QueueDirectory(str(queue)))
        with pytest.raises(TqError, match=str(queue / "queue.sock")):
            block_on(broker.wait_until_ready())
        broker.leave_at_exit()


@pytest.mark.release
@pytest.mark.parametrize("kind", ["symbolic", "hard"])
def test_no_file_of_a_real_queue_is_written_through_a_link(tmp_path, queue, kind):
    run_queue(queue)
    for number, name in enumerate(path.relative_to(queue) for path in queue.rglob("*")):
        if kind == "hard" and (queue / name).is_dir():
            continue
        copy, private = shutil.copytree(queue, tmp_path / f"copy{number}"), tmp_path / f"private{number}"
        private.mkdir()
        place_link(copy / name, (copy / name).rename(private / "target"), kind)
        before = read_tree(private)
        with suppress(TqError):
            run_queue(copy)
        assert read_tree(private) == before, name
        shutil.rmtree(copy)


@pytest.mark.parametrize("is_directory_link", [False, True])
@pytest.mark.parametrize(
    ("link_owner", "target_owner", "content"),
    [(USER, 0, b"old"), (USER, USER, b"new"), (0, 0, b"new"), (0, USER, b"new")],
)
def test_output_file_follows_a_users_link_only_to_that_users_file(
    tmp_path, link_owner, target_owner, content, is_directory_link
):
    target, link = tmp_path / "real" / "backup", tmp_path / "link"
    target.parent.mkdir()
    target.write_bytes(b"old")
    link.symlink_to(target.parent if is_directory_link else target)
    for path, owner in ((target.parent, target_owner), (target, target_owner), (link, link_owner)):
        os.lchown(path, owner, owner)
    with suppress(portability.UntrustedLink):
        replace(link / "backup" if is_directory_link else link, b"new")
    assert (target.read_bytes(), target.stat().st_uid) == (content, target_owner)
