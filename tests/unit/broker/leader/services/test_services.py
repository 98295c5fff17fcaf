from __future__ import annotations

import typing

from tests.unit.broker.rig import BrokerRig, task, task_id
from tq.broker.core import periodic
from tq.broker.leader.services.advance_timers import TimerService
from tq.broker.leader.services.expire_leases import LeaseExpiryService, SessionRevoker
from tq.broker.leader.services.incremental import IncrementalService
from tq.broker.leader.services.interning_gc import NameCollector
from tq.broker.leader.services.tick_crons import CronService
from tq.errors import BrokerUnavailable
from tq.statemachine.commands import Advance


def test_all_services_are_run_by_the_broker():
    world = BrokerRig()
    assert [type(service) for service in world.broker.leadership.services] == [
        LeaseExpiryService,
        TimerService,
        CronService,
        IncrementalService,
        IncrementalService,
        IncrementalService,
        NameCollector,
        SessionRevoker,
        IncrementalService,
    ]


def test_timers_are_late_by_the_period_at_most():
    world = BrokerRig()
    peer = world.connect()
    peer.submit(task(1, delay_ms=1_000))
    world.advance_ms(1_000 + periodic.TICK_MS)
    assert peer.state(task_id(1)) == "pending"


class Counting:
    def __init__(self) -> None:
        self.runs = 0

    def run_once(self) -> None:
        self.runs += 1


def test_they_run_on_a_leader_that_serves_and_on_nobody_else():
    world = BrokerRig()
    service = Counting()
    world.broker.leadership.services = [service]
    world.tick()
    assert service.runs == 1
    world.broker.on_role(False)
    world.broker.tick()
    assert service.runs == 1
    world.broker.on_role(True)
    world.settle()
    world.broker.tick()
    assert service.runs == 2
    world.broker.stop()
    world.broker.tick()
    assert service.runs == 2


def test_a_service_may_run_twice_and_no_harm_is_done():
    """Two nodes may both believe that they lead: what is proposed twice happens once."""
    world = BrokerRig()
    peer = world.connect()
    session = peer.register()
    peer.submit(task(1), task(2, delay_ms=500))
    (_grant,) = peer.claim(session, 1)
    world.clock.advance_ms(900)
    world.broker.leadership.leases._advance_time()
    for _ in range(6):
        world.clock.advance_ms(900)
        world.broker.leadership.leases._advance_time()
    for each in world.broker.leadership.services * 2:
        each.run_once()
    world.broker.leadership.leases._ending_until_ms.clear()
    for each in world.broker.leadership.services * 2:
        typing.cast(typing.Any, each)._under_way = set() if isinstance(each, TimerService) else None
        each.run_once()
    world.settle()
    found = peer.get(task_id(1))
    assert (found["state"], found["crashes"]) == ("pending", 1)
    assert peer.state(task_id(2)) == "pending"


def test_what_a_service_proposed_is_not_lost_with_leadership():
    """The answer says so, and the next leader looks again."""
    world = BrokerRig(has_late_sync=True)
    answers: list[object] = []

    world.broker.leadership.proposer.propose(Advance(0, 1, 0), 1, 1, lambda answer, index: answers.append(answer))
    world.settle()
    world.broker.on_role(False)
    assert isinstance(answers[0], BrokerUnavailable)
    world.finish_sync()
    assert len(answers) == 1


def test_the_protocols_are_met():
    propose: periodic.Propose = BrokerRig().broker.leadership.proposer.propose
    assert callable(propose)
