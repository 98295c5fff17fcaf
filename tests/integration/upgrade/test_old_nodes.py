"""A current node refuses to run among the nodes of a release before 0.15.0, and does them no harm."""

from collections.abc import Callable

from tests.integration.cluster.processes import Broker, Sandbox, start_all
from tests.integration.upgrade import released
from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, run, use_version

SUBMIT = """
import sys, tq
with tq.Client(sys.argv[1], timeout=60) as client:
    client.submit("work")
    print(len(client.list().tasks))
"""


def test_upgraded_node_exits_and_can_return_to_its_release(
    sandbox: Sandbox, unpack_release: Callable[[released.Release], Old]
) -> None:
    old = unpack_release(released.FOURTEENTH)
    upgraded, second, third = nodes = sandbox.brokers(3, SETTINGS)
    for node in nodes:
        use_version(node, old)
    start_all(nodes)

    def submit_and_count(*through: Broker) -> int:
        return int(run(SUBMIT, ",".join(node.address for node in through), old.code))

    def try_upgrade() -> None:
        use_version(upgraded, None)
        upgraded.start()
        assert upgraded.wait(WAIT_S) == 1
        assert "0.15.0" in upgraded.last_line()
        use_version(upgraded, old)

    assert submit_and_count(*nodes) == 1
    upgraded.stop()
    try_upgrade()
    assert submit_and_count(second, third) == 2
    upgraded.start_ready()

    # Now the upgraded node has the longest log of the running nodes, so only it could become the leader.
    third.kill()
    assert submit_and_count(upgraded, second) == 3
    upgraded.kill()
    second.kill()
    third.start()
    try_upgrade()
    upgraded.start_ready()
    assert submit_and_count(upgraded, third) == 4
    assert (second.starts, third.starts, third.alive) == (1, 2, True)
