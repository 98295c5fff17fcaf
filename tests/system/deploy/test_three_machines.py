"""Sets up three machines and restores a backup as in docs/operations/, and then loses a machine."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.system.deploy.containers import skip_reason
from tests.system.deploy.machines import Machines, machines

pytestmark = [pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason())), pytest.mark.timeout(1_800)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Machines]:
    with machines("broker1", "broker2", "broker3") as three:
        three.follow("Three-node cluster")
        yield three


def test_backup_restores_cluster_after_losing_all_disks(cluster: Machines) -> None:
    cluster.eventually("the cluster tolerates a node failure", lambda: "tolerates 1 node failure" in cluster.status())
    cluster.run("tq submit --type echo --payload kept --wait; tq backup /srv/tq.backup")
    cluster.run("systemctl stop tq-broker; mv /var/lib/tq /var/lib/lost", *cluster.names)
    cluster.run("tq restore /srv/tq.backup --config /etc/tq/broker.toml")
    cluster.run("systemctl start tq-broker", *cluster.names)
    cluster.run("tq cluster wait-ready --within 1m")
    assert "echo" in cluster.run("tq list --state completed")


def test_cluster_survives_loss_of_one_machine(cluster: Machines) -> None:
    cluster.eventually("the cluster tolerates a node failure", lambda: "tolerates 1 node failure" in cluster.status())
    cluster.lose("broker2")
    assert "hello" in cluster.run("tq submit --type echo --payload hello --wait")
    cluster.eventually("the failure is detected", lambda: "cannot tolerate a node failure" in cluster.status())
