"""Steps in ``async with`` on three nodes, through outages, kills, cancellations, deadlines and a deploy."""

from collections import defaultdict

import pytest

from tests.integration.cluster.processes import SHORT_LEASES, eventually, start_all
from tests.integration.cluster.tasks import reservations
from tests.integration.cluster.tasks.failover import Cluster
from tq import Client

WAIT_S = 120
DEADLINE_S = 15
ENDS = {
    "approved": ("completed", ["wrap", "ship"]),
    "declined": ("dead", []),
    "cancelled": ("cancelled", []),
    "late": ("dead", []),
}


def read_calls(sandbox, outcome):
    """Return the IDs of each order's calls by service, in the order of the first calls."""
    path, calls = sandbox.folder / "calls.txt", defaultdict(lambda: defaultdict(set))
    for line in path.read_text().split("\n")[:-1] if path.exists() else ():
        order, service, step_id, actual = line.split()
        if outcome in (actual, "any"):
            calls[order][service].add(step_id)
    return calls


@pytest.mark.timeout(400)
def test_reservation_is_released_once_when_its_block_ends(sandbox):
    cluster = Cluster(sandbox, sandbox.brokers(3, {**SHORT_LEASES, "cluster": {"profile": "fast"}}))
    start_all(cluster.nodes)
    old, new = (
        sandbox.worker(cluster.addresses, reservations.__name__, name=f"release-{n}", environ={"SHOP_RELEASE": n})
        for n in "12"
    )
    charges, releases = sandbox.folder / "charge", sandbox.folder / "release"
    charges.touch()
    releases.touch()
    old.start()
    handles = {}

    def wait_for(service, outcome, worker):
        def has_every_order():
            calls = read_calls(sandbox, outcome)
            return all(service in calls[order] for order in handles)

        eventually(f"each order's {service} has {outcome}", has_every_order, worker, WAIT_S)

    with Client(cluster.addresses) as client, reservations.app.use(client):
        for runtime, sell in reservations.SELLERS.items():
            for kind in ("approved", "declined", "cancelled"):
                handles[f"{kind}-{runtime}"] = sell.submit(f"{kind}-{runtime}")
        wait_for("charge", "failed", old)
        old.kill()
        cluster.kill_leader().start()
        old.start()
        charges.unlink()
        wait_for("charge", "done", old)
        assert not any("release" in calls for calls in read_calls(sandbox, "any").values())

        for runtime, sell in reservations.SELLERS.items():
            handles[f"late-{runtime}"] = sell.options(deadline=DEADLINE_S).submit(f"late-{runtime}")
        wait_for("charge", "done", old)
        assert old.stop() == 0, old.tail()
        for runtime in reservations.SELLERS:
            reservations.approval.send(handles[f"approved-{runtime}"], True)
            reservations.approval.send(handles[f"declined-{runtime}"], False)
            handles[f"cancelled-{runtime}"].cancel()
        new.start()
        wait_for("release", "failed", new)
        new.kill()
        cluster.kill_leader().start()
        releases.unlink()
        new.start()
        states = {order: client.wait(handle.id, WAIT_S).state for order, handle in handles.items()}

    done, tried = read_calls(sandbox, "done"), read_calls(sandbox, "any")
    for order, state in states.items():
        expected_state, services = ENDS[order.partition("-")[0]]
        assert (state, list(done[order])) == (expected_state, ["reserve", "charge", *services, "release"]), order
        assert all(len(step_ids) == 1 for step_ids in tried[order].values()), order
