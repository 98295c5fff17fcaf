"""An outage keeps the results that were ready in time, and no others."""

import pytest
import trio

from tests.unit.broker.rig import LEASES, BrokerRig, complete, task, task_id
from tq import App, Retry, current, step
from tq.model.enums import Feature
from tq.testing import cluster


def pause_during_attempt(*features: Feature):
    rig = BrokerRig()
    peer = rig.connect()
    session = peer.register(types=("work", *features))
    peer.submit(task(1, timeout_ms=1_000))
    (grant,) = peer.claim(session, 1)
    rig.pause_ms(5_000)
    rig.advance_ms(200)
    return rig, peer, session, grant


@pytest.mark.parametrize(("features", "state"), [((Feature.TIMEOUTS,), "completed"), ((), "scheduled")])
def test_paused_leader_waits_only_for_workers_that_enforce_timeouts(features, state):
    _rig, peer, session, grant = pause_during_attempt(*features)
    peer.report(session, complete(grant))
    assert peer.state(task_id(1)) == state


def test_postponed_timeout_is_not_a_crash():
    rig, peer, _session, _grant = pause_during_attempt(Feature.TIMEOUTS)
    rig.advance_ms(LEASES.lease_ms)
    view = peer.get(task_id(1))
    assert (view["state"], view["attempt"], view["crashes"]) == ("scheduled", 1, 0)


def test_other_workers_attempt_times_out_punctually_during_the_grace_period():
    rig, peer, _session, _grant = pause_during_attempt(Feature.TIMEOUTS)
    peer.submit(task(2, timeout_ms=300))
    peer.claim(peer.register(2), 1)
    rig.advance_ms(400)
    assert peer.state(task_id(2)) == "scheduled"


@pytest.mark.parametrize("is_step", [False, True])
def test_restarted_broker_rejects_partial_results(is_step):
    app = App(runtime="trio")

    async def count_pages() -> str:
        if current().attempt > 1:
            return "all"
        with trio.CancelScope(shield=True):
            await trio.sleep(7)
        return "some"

    read = step(name="count")(count_pages) if is_step else count_pages

    @app.task(name="scan", timeout=6)
    async def scan() -> str:
        return await read()

    with cluster() as simulation:
        simulation.worker(app)
        handle = scan.submit()
        restart_brokers(simulation, down_s=1)
        assert handle.result() == "all"


def test_restarted_broker_accepts_a_result_that_was_ready_in_time():
    app = App(runtime="trio")

    @app.task(name="charge", timeout=6, retry=Retry(max_attempts=1))
    async def charge() -> str:
        await trio.sleep(3)
        return "charged"

    with cluster() as simulation:
        simulation.worker(app)
        handle = charge.submit()
        restart_brokers(simulation, down_s=20)
        assert handle.result() == "charged"


def restart_brokers(simulation, down_s: float) -> None:
    simulation.advance(1)
    assert [queue.running for queue in simulation.client.queues()] == [1]
    for node in simulation.nodes:
        simulation.kill(node)
    simulation.advance(down_s)
    for node in simulation.nodes:
        simulation.restart(node)
