"""Root is a client of another user's running queue, and that user gains nothing from it."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.integration.cluster.embedded.queues import WAIT_S
from tests.unit.broker.server.listener import free_port
from tq import App, AsyncClient, Client
from tq.auth import api_keys
from tq.broker.doctor import check_node
from tq.broker.offline.read_tasks import lock_data_dir
from tq.broker.offline.stopped_node import open_stopped_node
from tq.cli.provisioning.node_access import run_as_owner
from tq.client.cluster_identity import Match, compare
from tq.config import load
from tq.errors import ConfigError, DiskFull, StorageFailed
from tq.net.embedded.directory import create_queue
from tq.net.options import ConnectionOptions
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk, RealRandom

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="acting as other users needs root")
# The commands fork before they start a thread, but pytest's process already has some.
forks = pytest.mark.filterwarnings("ignore::DeprecationWarning:tq.cli.provisioning.node_access")

OWNER, THIRD = 61_701, 61_702
TASKS = """
import os, tq
app = tq.App(timeout=120)

@app.task(name="whoami")
def whoami() -> int:
    return os.geteuid()
"""
SERVE = "import sys, tasks\nwith tasks.app.embedded('home/queue'): print('up', flush=True); sys.stdin.read()"


@contextmanager
def new_site():
    with tempfile.TemporaryDirectory() as name:  # Other users cannot enter pytest's directories.
        site = Path(name)
        site.chmod(0o755)
        (site / "tasks.py").write_text(TASKS)
        (site / "home").mkdir(0o755)
        os.chown(site / "home", OWNER, OWNER)
        yield site


@contextmanager
def serve(site):
    user = {"user": OWNER, "group": OWNER, "extra_groups": []}
    try:
        subprocess.run([sys.executable, "-V"], check=True, capture_output=True, **user)
    except PermissionError:
        pytest.skip("other users cannot run this environment's Python")
    environ = {name: value for name, value in os.environ.items() if not name.startswith("TQ_")}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", SERVE], cwd=site, env=environ, **pipes, **user) as host:
        assert host.stdout.readline() == b"up\n"
        yield site / "home/queue"
    assert list_owners(site / "home") == {OWNER}


def list_owners(directory):
    return {path.lstat().st_uid for path in directory.rglob("*")}


def tq(site, *arguments):
    command = [sys.executable, "-m", "tq", *arguments]
    return subprocess.run(command, cwd=site, capture_output=True, text=True, timeout=WAIT_S, check=False)


def link(path, target, owner):
    path.symlink_to(target)
    os.lchown(path, owner, owner)


def connect(path):
    with Client(f"embedded:{path}", timeout=WAIT_S) as client:
        client.queues()


@pytest.fixture
def site():
    with new_site() as site:
        yield site


@pytest.fixture(scope="module")
def running():
    with new_site() as site, serve(site) as queue:
        yield queue


@pytest.fixture
def stopped(site):
    (site / "home/users.lock").touch()
    os.chown(site / "home/users.lock", OWNER, OWNER)
    return site / "home"


def test_owner_runs_roots_tasks(running):
    app = App(f"embedded:{running}", timeout=WAIT_S)

    @app.task(name="whoami")
    def whoami() -> int:
        return 0

    async def list_queues():
        async with AsyncClient(app.brokers, timeout=WAIT_S) as client:
            return await client.queues()

    with app.embedded(concurrency=0):
        assert whoami.submit().result(WAIT_S) == OWNER
    assert asyncio.run(list_queues())[0].completed


@pytest.mark.parametrize(
    "use",
    [
        lambda app: app.embedded().start(),
        lambda app: app.client.register_worker(["whoami"]),
        lambda app: app.client.session(bytes(16)),
    ],
)
def test_root_is_no_worker(running, use):
    with App(f"embedded:{running}") as app, pytest.raises(ConfigError, match=str(OWNER)):
        use(app)


@pytest.mark.parametrize("command", ["worker tasks --burst", "replay tasks"])
def test_commands_that_run_tasks_are_rejected(running, site, command):
    done = tq(site, *command.split(), "--brokers", f"embedded:{running}")
    assert done.returncode
    assert str(OWNER) in done.stderr


def test_only_an_explicit_key_is_sent(running, monkeypatch):
    inherited, explicit = (api_keys.new(RealRandom()).text for _ in range(2))
    monkeypatch.setenv("TQ_API_KEY", inherited)
    for key, sent in (None, None), (inherited, None), (explicit, ["key", explicit]):
        assert ConnectionOptions(f"embedded:{running}", api_key=key, runs_tasks=False).read_auth() == sent


@pytest.mark.parametrize(
    ("user", "group", "mode", "link_owner", "is_trusted"),
    [
        (0, 0, 0o755, 0, True),
        (0, 0, 0o775, 0, True),
        (OWNER, OWNER, 0o755, OWNER, True),
        (0, 0, 0o1777, OWNER, True),
        (0, 0, 0o1777, THIRD, False),
        (0, 0, 0o777, 0, False),
        (0, THIRD, 0o775, 0, False),
        (THIRD, THIRD, 0o755, 0, False),
    ],
)
def test_no_third_user_can_redirect_the_path(running, site, user, group, mode, link_owner, is_trusted):
    os.chown(site / "home", user, group)
    (site / "home").chmod(mode)
    link(site / "home/queue", running, link_owner)
    link(site / "queue", "home/../home/queue", 0)
    if is_trusted:
        connect(site / "queue")
    else:
        with pytest.raises(ConfigError, match=str(site / "home")):
            connect(site / "queue")
    with Client(f"embedded:{running}") as client:
        assert compare(client, [f"embedded:{site}/queue"], WAIT_S) is (Match.SAME if is_trusted else Match.UNREACHABLE)


@pytest.mark.parametrize(("mode", "change"), [(0o775, "g-w"), (0o757, "go-w"), (0o777, "go-w")])
def test_error_names_the_permission_to_remove(running, site, mode, change):
    (site / "home").chmod(mode)
    link(site / "home/queue", running, OWNER)
    with pytest.raises(ConfigError, match=f"chmod {change} {site}/home"):
        connect(site / "home/queue")


@pytest.mark.parametrize("kind", ["link", "root's socket", "root's listener"])
def test_nothing_is_sent_to_another_socket(running, site, stopped, kind):
    with socket.socket(socket.AF_UNIX) as decoy:
        decoy.bind(str(site / "decoy" if kind == "link" else stopped / "queue.sock"))
        decoy.listen()
        decoy.setblocking(False)
        if kind == "link":
            link(stopped / "queue.sock", site / "decoy", OWNER)
        elif kind == "root's listener":
            os.chown(stopped / "queue.sock", OWNER, OWNER)
        with pytest.raises(ConfigError):
            connect(stopped)
        with Client(f"embedded:{running}") as client:
            assert compare(client, [f"embedded:{stopped}"], WAIT_S) is Match.UNREACHABLE
        for _ in range(2 if kind == "root's listener" else 0):
            with decoy.accept()[0] as connection:
                assert connection.recv(1) == b""
        if kind != "root's listener":
            with pytest.raises(BlockingIOError):
                decoy.accept()


@pytest.mark.parametrize("file", ["users.lock", "identity"])
@pytest.mark.parametrize("use", [connect, lambda path: App(f"embedded:{path}").embedded(concurrency=0).start()])
def test_stopped_queue_is_left_alone(stopped, use, file):
    (stopped / "users.lock").rename(stopped / file)
    for _ in range(2):
        with pytest.raises(ConfigError, match=f"sudo -u '#{OWNER}'"):
            use(stopped)
        assert os.listdir(stopped) == [file]
        os.chown(stopped / file, 0, 0)  # The owner could move one of root's files here.


@pytest.mark.parametrize(("path", "warns"), [("home", True), ("home/a/queue", True), ("queue", False)])
def test_new_queue_in_another_users_directory_is_reported(site, caplog, path, warns):
    create_queue(f"embedded:{site / path}", is_quiet=True)
    assert (f"chown -R {OWNER}" in caplog.text) == warns


def test_only_roots_link_leads_to_a_new_queue_in_roots_directory(site):
    (site / "empty").mkdir()
    link(site / "home/queue", site / "empty", OWNER)
    with pytest.raises(ConfigError):
        create_queue(f"embedded:{site}/home/queue")
    assert not os.listdir(site / "empty")
    link(site / "own", site / "empty", 0)
    create_queue(f"embedded:{site}/own")
    assert (site / "empty/users.lock").exists()


@forks
@pytest.mark.parametrize(("directory_owner", "group"), [((OWNER, OWNER), OWNER), ((OWNER, 0), 65_534), ((0, 0), OWNER)])
def test_offline_work_cannot_regain_root(stopped, directory_owner, group):
    os.chown(stopped, *directory_owner)
    ids = run_as_owner(str(stopped), lambda: [os.getresuid(), os.getresgid(), os.getgroups()])
    assert ids == [[OWNER] * 3, [group] * 3, []]


@forks
@pytest.mark.parametrize(
    ("volume_mode", "queue_owner", "queue_mode", "group"),
    [
        (0o770, OWNER, 0o700, 0),
        (0o755, 0, 0o770, 0),
        (0o755, 0, 0o775, 0),
        (0o775, OWNER, 0o700, 65_534),
        (0o755, 0, 0o777, 65_534),
    ],
)
def test_offline_work_keeps_group_0_only_if_the_owner_needs_it(
    site, stopped, volume_mode, queue_owner, queue_mode, group
):
    os.chown(stopped / "users.lock", OWNER, 0)
    os.chown(stopped, queue_owner, 0)
    stopped.chmod(queue_mode)
    site.chmod(volume_mode)
    assert run_as_owner(str(stopped), lambda: [os.getgid(), os.access(stopped, os.W_OK)]) == [group, True]


@forks
def test_directory_that_its_owner_cannot_reach_is_not_reported_as_missing(site, stopped):
    site.chmod(0o700)
    with pytest.raises(StorageFailed, match=str(stopped)):
        run_as_owner(str(stopped), lambda: lock_data_dir(str(stopped)).__enter__())


@forks
def test_offline_work_reports_its_error(stopped):
    def fail():
        raise DiskFull("no space")

    with pytest.raises(DiskFull, match="no space"):
        run_as_owner(str(stopped), fail)


@forks
def test_doctor_reports_a_directory_that_its_owner_cannot_reach(site, stopped):
    site.chmod(0o700)
    settings = load(None, {}, {"node.data_dir": str(stopped)}).config
    *_, finding = check_node(settings, RealClock(), is_deep=False, run_as_owner=run_as_owner)
    assert (finding.subject, finding.is_problem) == ("data", True)


@pytest.mark.release
def test_restore_works_from_roots_private_installation(running, site, monkeypatch):
    assert tq(site, "backup", "backup", "--brokers", f"embedded:{running}").returncode == 0
    shutil.copytree(sys.modules["tq"].__path__[0], site / "private/tq")
    (site / "private").chmod(0o700)
    monkeypatch.setenv("PYTHONPATH", str(site / "private"))
    done = tq(site, "restore", "backup", "--brokers", f"embedded:{site}/home")
    assert done.returncode == 0, done.stderr


@pytest.mark.release
def test_root_maintains_a_queue_across_restarts(site):
    address = f"embedded:{site}/home/queue"
    with serve(site) as queue:
        client = Client(address, timeout=WAIT_S)
        task = client.submit("other", b"")
        assert tq(site, "backup", "private.backup", "--brokers", address).returncode == 0
        assert tq(site, "compact", "--brokers", address).returncode == 2
    queue.rename(site / "home/old")
    queue.mkdir()
    os.chown(queue, OWNER, OWNER)
    for command in ["restore", "private.backup"], ["compact"]:
        done = tq(site, *command, "--brokers", address)
        assert done.returncode == 0, done.stderr
    ports = "".join(f'{key} = "127.0.0.1:{free_port()}"\n' for key in ("listen", "metrics_listen"))
    (site / "node.toml").write_text(f'[node]\ndata_dir = "{queue}"\n{ports}')
    assert "intact" in tq(site, "doctor", "--deep", "--config", "node.toml", "--brokers", address).stdout
    with client, serve(site):
        assert client.get(task.id).state == "pending"


@pytest.mark.parametrize("has_link", [False, True])
def test_root_creates_no_lock_file_in_the_source_of_a_restore(site, stopped, has_link):
    with closing(LmdbStore.open(RealDisk(str(stopped)), "store", RealClock())) as store:
        store.checkpoint(5)
    if has_link:
        link(stopped / "lock", site / "target", OWNER)
    before = set(site.rglob("*"))
    with open_stopped_node(str(stopped)) as node:
        assert node.last_entry.index == 5
    assert set(site.rglob("*")) == before
