"""Tests for the properties that all leader services share."""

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


def test_broker_runs_every_service():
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


def test_timers_are_late_by_at_most_one_tick():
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


def test_services_run_only_on_a_serving_leader():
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


def test_running_a_service_twice_is_harmless():
    """Two nodes may both consider themselves the leader. A command that is proposed twice takes effect once."""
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


def test_proposal_lost_with_leadership_is_repeated():
    """The service receives an error, and the next leader checks again."""
    world = BrokerRig(has_late_sync=True)
    answers: list[object] = []

    world.broker.leadership.proposer.propose(Advance(0, 1, 0), 1, 1, lambda answer, index: answers.append(answer))
    world.settle()
    world.broker.on_role(False)
    assert isinstance(answers[0], BrokerUnavailable)
    world.finish_sync()
    assert len(answers) == 1


def test_services_implement_their_protocols():
    propose: periodic.Propose = BrokerRig().broker.leadership.proposer.propose
    assert callable(propose)
