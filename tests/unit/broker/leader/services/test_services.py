from __future__ import annotations

import typing

from tests.unit.broker.rig import World, task, task_id
from tq.broker.core import periodic
from tq.broker.leader.services.advance_timers import AdvanceTimers
from tq.broker.leader.services.expire_leases import EndSessions, ExpireLeases
from tq.broker.leader.services.incremental import Slices
from tq.broker.leader.services.interning_gc import ForgetNames
from tq.broker.leader.services.tick_crons import TickCrons
from tq.errors import BrokerUnavailable
from tq.statemachine.commands import Advance


def test_all_services_are_run_by_the_broker():
    world = World()
    assert [type(service) for service in world.broker.leadership.services] == [
        ExpireLeases,
        AdvanceTimers,
        TickCrons,
        Slices,
        Slices,
        Slices,
        ForgetNames,
        EndSessions,
        Slices,
    ]


def test_timers_are_late_by_the_period_at_most():
    world = World()
    peer = world.connect()
    peer.submit(task(1, delay_ms=1_000))
    world.advance_ms(1_000 + periodic.PERIOD_MS)
    assert peer.state(task_id(1)) == "pending"


class Counting:
    def __init__(self) -> None:
        self.runs = 0

    def run_once(self) -> None:
        self.runs += 1


def test_they_run_on_a_leader_that_serves_and_on_nobody_else():
    world = World()
    service = Counting()
    world.broker.leadership.services = [service]
    world.look()
    assert service.runs == 1
    world.broker.on_role(False)
    world.broker.look()
    assert service.runs == 1
    world.broker.on_role(True)
    world.settle()
    world.broker.look()
    assert service.runs == 2
    world.broker.stop()
    world.broker.look()
    assert service.runs == 2


def test_a_service_may_run_twice_and_no_harm_is_done():
    """Two nodes may both believe that they lead: what is proposed twice happens once."""
    world = World()
    peer = world.connect()
    session = peer.register()
    peer.submit(task(1), task(2, delay_ms=500))
    (_grant,) = peer.claim(session, 1)
    world.clock.advance_ms(900)
    world.broker.leadership.leases._look()
    for _ in range(6):
        world.clock.advance_ms(900)
        world.broker.leadership.leases._look()
    for each in world.broker.leadership.services * 2:
        each.run_once()
    world.broker.leadership.leases._ending_until_ms.clear()
    for each in world.broker.leadership.services * 2:
        typing.cast(typing.Any, each)._under_way = set() if isinstance(each, AdvanceTimers) else None
        each.run_once()
    world.settle()
    found = peer.get(task_id(1))
    assert (found["state"], found["crashes"]) == ("pending", 1)
    assert peer.state(task_id(2)) == "pending"


def test_what_a_service_proposed_is_not_lost_with_leadership():
    """The answer says so, and the next leader looks again."""
    world = World(late=True)
    answers: list[object] = []

    world.broker.leadership.proposer.propose(Advance(0, 1, 0), 1, 1, lambda answer, index: answers.append(answer))
    world.settle()
    world.broker.on_role(False)
    assert isinstance(answers[0], BrokerUnavailable)
    world.finish_sync()
    assert len(answers) == 1


def test_the_protocols_are_met():
    propose: periodic.Propose = World().broker.leadership.proposer.propose
    assert callable(propose)
