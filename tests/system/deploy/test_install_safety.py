"""deploy/install.sh creates no second cluster, overwrites nothing, and completes an interrupted command."""

from collections.abc import Iterator

import pytest

from tests.system.deploy.containers import skip_reason
from tests.system.deploy.machines import ADMIN, HOSTS, INIT, Machines, blocks, machines

pytestmark = [pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())), pytest.mark.timeout(1_800)]

CREATE = "deploy/install.sh nodes --new-cluster ~/cluster/broker*"
INSTALL = "deploy/install.sh nodes ~/cluster/broker*"
WORKER = "deploy/install.sh worker broker1 tq.samples < ~/url"
MOUNT_UNIT = "/run/systemd/system/var-lib-tq.mount"
LIST_FILES = "find /etc /var/lib -path '*/tq/*' -printf '%p %u %m %C@\n'"
MAIN_PID = "systemctl show --property=MainPID tq-broker"


@pytest.fixture(scope="module")
def installed() -> Iterator[Machines]:
    with machines(*HOSTS) as three:
        three.run("deploy/install.sh", *HOSTS)
        three.run(ADMIN)
        yield three


@pytest.fixture
def empty(installed: Machines) -> Machines:
    installed.wipe(*HOSTS)
    installed.run(f"rm -rf ~/cluster /etc/fstab {MOUNT_UNIT}; systemctl daemon-reload", *HOSTS)
    installed.run(INIT)
    return installed


@pytest.fixture
def cluster(empty: Machines) -> Machines:
    empty.run(f"{CREATE}; tq submit --type kept; tq keys create --name worker --role worker --url > ~/url")
    return empty


def assert_no_cluster_forms(three: Machines) -> None:
    three.eventually("the nodes report why they are waiting", lambda: "cluster.bootstrap" in three.status())
    assert three.run("find /var/lib/tq -name new-cluster -o -name raft", *HOSTS) == ""


OBSTACLES = {
    "unmounted disk": ("echo 'LABEL=tq /var/lib/tq ext4 nofail' > /etc/fstab", "not mounted"),
    "unmounted parent": ("echo 'LABEL=tq /var/lib/ ext4 nofail' > /etc/fstab", "not mounted"),
    "unmounted link target": ("ln -s /mnt/tq /var/lib; echo 'LABEL=tq /mnt ext4 nofail' > /etc/fstab", "not mounted"),
    "inactive mount unit": (f"printf '[Mount]\nWhat=tmpfs\nWhere=/var/lib/tq' > {MOUNT_UNIT}", "not mounted"),
    "data without a configuration": ("mkdir -p /var/lib/tq/raft", "has data"),
    "single node": ("install -D deploy/config/one.toml /etc/tq/broker.toml", "another cluster"),
    "another cluster": (f"{INIT}; cp -r ~/cluster/broker3 /etc/tq", "another cluster"),
    "another node": ("scp -r broker1:cluster/broker2 /etc/tq", "another cluster or node"),
    "writable directory": ("install -d -g tq -m 775 /etc/tq", "chmod"),
    "another CA": ("mkdir /etc/tq; echo other > /etc/tq/ca.pem", "ca.pem"),
    "manual node without its disk": ("scp -r broker1:cluster/broker3 /etc/tq; systemctl enable tq-broker", "Omit"),
    "retired node": ("scp -r broker1:cluster/broker3 /etc/tq", "disabled"),
}


@pytest.mark.parametrize(("setup", "reason"), OBSTACLES.values(), ids=OBSTACLES)
def test_obstacle_on_the_last_machine_leaves_all_unchanged(empty: Machines, setup: str, reason: str) -> None:
    empty.run(setup, "broker3")
    files = empty.run(LIST_FILES, *HOSTS)
    assert reason in empty.fail(CREATE)
    assert empty.run(LIST_FILES, *HOSTS) == files


def test_forgotten_option_changes_nothing(empty: Machines) -> None:
    assert "--new-cluster" in empty.fail(INSTALL)
    assert empty.run(LIST_FILES, *HOSTS) == ""


def test_mounted_disk_receives_the_data(empty: Machines) -> None:
    empty.run("echo 'tmpfs /var/lib/tq tmpfs' > /etc/fstab; mount --mkdir /var/lib/tq; mkdir /var/lib/tq/lost+found")
    try:
        empty.run(f"{CREATE}; test -e /var/lib/tq/identity")
    finally:
        empty.run("systemctl stop tq-broker; umount /var/lib/tq")
    assert empty.run("ls -A /var/lib/tq") == ""


@pytest.mark.parametrize(
    ("program", "arguments"),
    [
        ("mv", "*/broker.toml"),
        ("ssh", "*broker3*configure*"),
        ("touch", "*/broker2/forming"),
        ("ssh", "*broker3*start*"),
        ("rm", "*/forming"),
    ],
)
def test_repeat_completes_an_interrupted_creation(empty: Machines, program: str, arguments: str) -> None:
    empty.interrupt(CREATE, program, arguments)
    empty.run(f"{CREATE}; tq submit --type echo")
    assert "already exists" in empty.fail(CREATE)


def test_interrupted_creation_cannot_be_repeated_on_reinstalled_machines(empty: Machines) -> None:
    empty.interrupt(CREATE, "rm", "*/forming")
    empty.wipe(*HOSTS)
    empty.interrupt(CREATE, "env", "*wait-ready*")
    assert_no_cluster_forms(empty)


def test_reinstalled_machine_rejoins_without_restarting_the_others(cluster: Machines) -> None:
    pids = cluster.run(MAIN_PID, "broker1", "broker2")
    cluster.wipe("broker3")
    cluster.run(f"{INSTALL}; tq cluster add --yes broker3; tq cluster wait-ready")
    assert "kept" in cluster.run("tq list --brokers broker3")
    assert cluster.run(MAIN_PID, "broker1", "broker2") == pids


@pytest.mark.parametrize("lost", ["/var/lib/tq", "/var/lib/tq /etc/tq"], ids=["disks", "machines"])
def test_nodes_wait_for_a_restore_after_losing_everything(cluster: Machines, lost: str) -> None:
    cluster.run("tq backup ~/cluster/backup")
    cluster.run(f"systemctl stop tq-broker; rm -r {lost}", *HOSTS)
    assert "already exists" in cluster.fail(CREATE)
    cluster.run(INSTALL)
    assert_no_cluster_forms(cluster)
    cluster.run("systemctl kill --signal=KILL tq-broker; systemctl stop tq-broker", *HOSTS)
    cluster.run(f"tq restore ~/cluster/backup --config /etc/tq/broker.toml; {INSTALL}; tq cluster wait-ready")
    assert "kept" in cluster.run("tq list")


def test_repeat_completes_an_interrupted_key_rotation(cluster: Machines) -> None:
    cluster.run(f"{WORKER}; echo REGION=west >> /etc/tq/worker.env; tq keys rotate worker --url > ~/url")
    cluster.interrupt(WORKER, "systemctl", "try-restart*")
    cluster.run(WORKER)
    pid = cluster.show("MainPID", "tq-worker@tq.samples")
    environ = cluster.run(f"cat /proc/{pid}/environ").split("\0")
    assert {"REGION=west", f"TQ_BROKERS={cluster.run('cat ~/url').strip()}"} <= set(environ)
    cluster.run(WORKER)
    assert "another cluster or API key" in cluster.fail(f"tq keys create --name other --url > ~/url; {WORKER}")
    assert cluster.show("MainPID", "tq-worker@tq.samples") == pid


def test_worker_that_exits_stays_enabled_only_if_it_was(cluster: Machines) -> None:
    unit, misspelled = "tq-worker@tq.sample", WORKER.replace("tq.samples", "tq.sample")
    assert "same URL" in cluster.fail(misspelled)
    assert cluster.show("UnitFileState", unit) == "disabled"
    assert cluster.show("ActiveState", unit) in ("inactive", "failed")
    cluster.run(f"systemctl enable {unit}")
    cluster.fail(misspelled)
    assert cluster.show("ActiveState", unit) in ("activating", "active")
    cluster.run(f"systemctl disable --now {unit}; {WORKER}")
    assert cluster.show("UnitFileState", "tq-worker@tq.samples") == "enabled"


def test_root_follows_no_link_of_the_service_user(cluster: Machines) -> None:
    cluster.run("echo private > ~/target; chown -R tq: /etc/tq; chmod 700 /etc/tq")
    assert "chmod" in cluster.fail(WORKER)  # Taking this directory from the broker would lock it out.
    cluster.run("chmod 750 /etc/tq; ln -s ~/target /etc/tq/worker.env; ln -s ~/target /etc/tq/worker.env.new")
    assert "is a link" in cluster.fail(WORKER)
    cluster.run(f"rm /etc/tq/worker.env; {WORKER}; systemctl restart tq-broker")
    assert cluster.run("stat -c %U:%a /etc/tq /etc/tq/worker.env").split() == ["root:750", "root:600"]
    assert cluster.run("cat ~/target") == "private\n"


def test_single_node_with_tls(empty: Machines) -> None:
    empty.run(f"rm -r ~/cluster; tq config init ~/cluster --host broker1; {CREATE}; tq submit --type echo")


def test_manual_commands_create_a_cluster(empty: Machines) -> None:
    empty.run("scp -r broker1:cluster/$HOSTNAME /etc/tq; chmod 700 /etc/tq", *HOSTS)  # As with umask 077.
    for _intro, script in blocks("Manual installation")[1:]:
        empty.run(script, *HOSTS)
    empty.run("tq submit --type echo")
    assert "Omit --new-cluster" in empty.fail(CREATE)
