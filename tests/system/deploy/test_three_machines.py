"""Sets up three machines as in docs/operations/, upgrades them, restores a backup, and replaces a machine."""

from collections.abc import Iterator

import pytest

from tests.system.deploy.containers import skip_reason
from tests.system.deploy.machines import COMMIT, HOSTS, Machines, blocks, machines
from tq.version import VERSION

pytestmark = [pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())), pytest.mark.timeout(1_800)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Machines]:
    with machines(*HOSTS, "broker6") as three:
        assert three.follow("Three-node cluster").endswith("hello")
        yield three


def test_six_commands_create_a_secured_cluster(cluster: Machines) -> None:
    assert [len(script.splitlines()) for _intro, script in blocks("Three-node cluster")] == [6]
    assert "API key" in cluster.fail("env -u TQ_API_KEY_FILE tq list")
    assert "TLS" in cluster.fail("env -u TQ_CA_FILE -u TQ_API_KEY_FILE tq list")
    readable = cluster.run("runuser -u tq-worker -- find /etc/tq -type f -readable -printf '%f '", "broker2")
    assert sorted(readable.split()) == ["broker.toml", "ca.pem"]
    assert cluster.run("find /tmp /var/lib/tq -name node.key -o -name new-cluster", *HOSTS) == ""


def test_rolling_upgrade_keeps_the_cluster_available(cluster: Machines) -> None:
    revision = cluster.run(f"{COMMIT}; git rev-parse --short=8 HEAD").strip()
    load = "while tq submit --type echo --payload x --wait; do sleep 2; done"
    cluster.run(f"systemd-run --unit=load sh -c '{cluster.exports}{load}'")
    cluster.follow("Rolling upgrades")
    cluster.run("systemctl is-active load; systemctl stop load")
    assert cluster.read_builds() == {(VERSION, revision)}
    assert len(cluster.run("ls /opt/tq-environments", "broker2").split()) == 1


def test_backup_restores_cluster_after_losing_all_disks(cluster: Machines) -> None:
    cluster.eventually("the cluster tolerates a node failure", lambda: "tolerates 1 node failure" in cluster.status())
    cluster.run("tq submit --type echo --payload kept --wait; tq backup /srv/tq.backup")
    cluster.run("systemctl stop tq-broker; mv /var/lib/tq /var/lib/lost", *HOSTS)
    cluster.run("tq restore /srv/tq.backup --config /etc/tq/broker.toml")
    cluster.run("systemctl start tq-broker", *HOSTS)
    cluster.run("tq cluster wait-ready --within 1m")
    assert "echo" in cluster.run("tq list --state completed")


def test_cluster_survives_loss_of_one_machine(cluster: Machines) -> None:
    cluster.eventually("the cluster tolerates a node failure", lambda: "tolerates 1 node failure" in cluster.status())
    cluster.run('url=$(tq keys rotate worker --url); deploy/install.sh worker broker1 tq.samples <<<"$url"')
    cluster.lose("broker2")
    assert "hello" in cluster.run("tq submit --type echo --payload hello --wait")
    cluster.eventually("the failure is detected", lambda: "cannot tolerate a node failure" in cluster.status())
    cluster.follow("Replace a machine", "membership")
    cluster.eventually("the new machine is a voter", lambda: "tolerates 1 node failure" in cluster.status())
