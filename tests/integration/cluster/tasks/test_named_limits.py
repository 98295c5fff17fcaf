"""Named limits with three real nodes, and a worker whose tasks and steps run in child processes."""

from tests.integration.cluster.processes import ROOT, eventually, start_all
from tests.integration.cluster.replication.leadership import wait_for_leader
from tests.integration.cluster.tasks import limited_app


def test_slots_and_waiting_steps_survive_the_death_of_the_leader(sandbox, monkeypatch):
    nodes = sandbox.brokers(3, {"limits": {"disk_free_min_bytes": 0}})
    start_all(nodes)
    brokers = ",".join(node.address for node in nodes)
    worker = sandbox.worker(brokers, limited_app.__name__, "--concurrency", "2", path=[ROOT])
    worker.start()
    release, rejected = sandbox.folder / "release", sandbox.folder / "rejected"
    monkeypatch.setattr(limited_app.app, "brokers", brokers)
    with limited_app.app as app:

        def count_slot_users():
            return [(limit.running, limit.waiting) for limit in app.client.limits() if limit.name == "slot"]

        holder = limited_app.hold.submit(str(release))
        eventually("the task holds the slot", lambda: count_slot_users() == [(1, 0)], worker)
        caller = limited_app.ask.submit(str(rejected))
        eventually("the step waits for the slot", lambda: count_slot_users() == [(1, 1)], worker)
        eventually("the step's task frees its worker slot", lambda: caller.status().state == "pending", worker)
        wait_for_leader(nodes).kill()
        latecomer = limited_app.hold.submit(str(release))
        assert count_slot_users() == [(1, 2)]
        assert not rejected.exists()
        release.touch()
        assert [handle.result(timeout=60) for handle in (holder, caller, latecomer)] == [None, "called", None]
        assert count_slot_users() == [(0, 0)]
        (tokens,) = app.client.limits("tokens")
        assert tokens.used == 10, "the first try is refunded, and the second is corrected"
