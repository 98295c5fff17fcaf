"""From zero to three machines, as docs/deployment.md has it; then their disks are lost,
as in docs/backup.md, and one of them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.system.deploy.containers import why_not
from tests.system.deploy.machines import Machines, machines

pytestmark = [pytest.mark.skipif(why_not() is not None, reason=str(why_not())), pytest.mark.timeout(1_800)]


@pytest.fixture(scope="module")
def three() -> Iterator[Machines]:
    with machines("broker1", "broker2", "broker3") as three:
        three.follow("Three-node cluster")
        yield three


def test_all_disks_are_lost_and_a_backup_is_there(three: Machines) -> None:
    three.eventually("it can lose a node", lambda: "tolerates 1 node failure" in three.status())
    three.run("tq submit --type echo --payload kept --wait; tq backup /srv/tq.backup")
    three.run("systemctl stop tq-broker; mv /var/lib/tq /var/lib/lost", *three.names)
    three.run("tq restore /srv/tq.backup --config /etc/tq/broker.toml")
    three.run("systemctl start tq-broker", *three.names)
    three.run("tq cluster wait-ready --within 1m")
    assert "echo" in three.run("tq list --state completed")


def test_work_goes_on_when_a_machine_is_lost(three: Machines) -> None:
    three.eventually("it can lose a node", lambda: "tolerates 1 node failure" in three.status())
    three.lose("broker2")
    assert "hello" in three.run("tq submit --type echo --payload hello --wait")
    three.eventually("it has noticed", lambda: "cannot tolerate a node failure" in three.status())
