"""The founders of a cluster lose their disks after it has grown, and their configuration still lists only themselves.

``SimCluster`` raises ``InvariantViolation`` as soon as a broker starts with a second cluster ID.
"""

from functools import partial

import attrs
import pytest

from tests.simulation.cluster.membership_changes import READY_MS, change, voters
from tests.simulation.cluster.rebuilding import lose_disk
from tests.simulation.cluster.scripting import ScriptClient, assert_replicas_equal, elect_among
from tq import limits
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.cluster import SimCluster
from tq.sim.random import SeededRandom

pytestmark = pytest.mark.usefixtures("quiet")

FOUNDERS = ("n1", "n2", "n3")
SETTLE_MS = 3 * limits.BOOTSTRAP_WAIT_MS


def without_founders(size: int, seed: int = 1) -> SimCluster:
    """Return a cluster that has accepted task 1 and grown to ``size``. Its founders are down and have empty disks."""
    cluster = SimCluster(seed)
    cluster.start_all()
    ScriptClient(cluster, cluster.elect()).submit(1)
    for number in range(4, size + 1):
        cluster.add_host(f"n{number}", *FOUNDERS)
        cluster.start(f"n{number}")
    cluster.run_until(lambda: len(voters(cluster)) == size, 4 * READY_MS, "all nodes are voters")
    cluster.settle()
    for name in FOUNDERS:
        lose_disk(cluster, name)
        cluster.hosts[name].bootstrap_wait_ms = limits.BOOTSTRAP_WAIT_MS
    return cluster


def kill_survivors(cluster: SimCluster) -> None:
    for name in sorted(cluster.hosts.keys() - FOUNDERS):
        cluster.kill(name)


def start_founders(cluster: SimCluster) -> None:
    for name in FOUNDERS:
        if not cluster.hosts[name].is_up:
            cluster.start(name)
    cluster.run(SETTLE_MS)


def assert_founders_wait(cluster: SimCluster) -> None:
    assert [cluster.hosts[name].broker for name in FOUNDERS] == [None] * 3


def test_founders_that_restart_together_wait_until_they_are_added_again() -> None:
    cluster = without_founders(7)
    cluster.run(5_000)  # the survivors now pause as long as they ever do between connection attempts
    start_founders(cluster)
    assert_founders_wait(cluster)
    ScriptClient(cluster, elect_among(cluster)).submit(2)
    for name in FOUNDERS:
        change(cluster, "add", name)
        host = cluster.hosts[name]
        cluster.run_until(lambda host=host: host.broker is not None and host.broker.is_ready, 10_000, f"{name} is back")  # type: ignore[misc]
    assert_replicas_equal(cluster)
    assert [ScriptClient(cluster, "n1").state(number) for number in (1, 2)] == ["pending", "pending"]


def test_one_contact_is_remembered_after_a_power_loss_while_the_survivors_are_down() -> None:
    cluster = without_founders(5)
    cluster.start("n2")
    cluster.run(limits.BOOTSTRAP_WAIT_MS)
    kill_survivors(cluster)
    cluster.lose_power("n2")
    start_founders(cluster)
    assert_founders_wait(cluster)


@pytest.mark.parametrize("seed", range(4))
def test_founders_restart_at_random_times(seed: int) -> None:
    cluster, random = without_founders(5, seed), SeededRandom(seed)
    for _ in range(30):
        host = cluster.hosts[FOUNDERS[random.below(3)]]
        if not host.is_up:
            cluster.start(host.name)
        elif random.below(3) == 0:
            (host.kill, host.lose_power, partial(lose_disk, cluster, host.name))[random.below(3)]()
        cluster.run(random.below(1_000))
    start_founders(cluster)
    assert_founders_wait(cluster)


def test_without_contact_the_founders_form_a_second_cluster() -> None:
    """This is the documented limit of the default configuration. It also shows that the simulator notices."""
    cluster = without_founders(5)
    kill_survivors(cluster)
    with pytest.raises(InvariantViolation, match="second cluster"):
        start_founders(cluster)


def test_turning_bootstrap_off_needs_no_contact() -> None:
    cluster = without_founders(5)
    kill_survivors(cluster)
    for host in cluster.hosts.values():
        host.config = attrs.evolve(host.config, cluster=attrs.evolve(host.config.cluster, bootstrap="false"))
    start_founders(cluster)
    assert_founders_wait(cluster)
