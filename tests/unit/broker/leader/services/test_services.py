"""Tests for the properties that all leader services share."""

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
    rig = BrokerRig()
    assert [type(service) for service in rig.broker.leadership.services] == [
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
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1, delay_ms=1_000))
    rig.advance_ms(1_000 + periodic.TICK_MS)
    assert peer.state(task_id(1)) == "pending"


class Counting:
    def __init__(self) -> None:
        self.runs = 0

    def run_once(self) -> None:
        self.runs += 1


def test_services_run_only_on_a_serving_leader():
    rig = BrokerRig()
    service = Counting()
    rig.broker.leadership.services = [service]
    rig.tick()
    assert service.runs == 1
    rig.broker.on_role(False)
    rig.broker.tick()
    assert service.runs == 1
    rig.broker.on_role(True)
    rig.settle()
    rig.broker.tick()
    assert service.runs == 2
    rig.broker.stop()
    rig.broker.tick()
    assert service.runs == 2


def test_running_a_servicetwice_is_harmless():
    """Two nodes may both consider themselves the leader. A command that is proposed twice takes effect once."""
    rig = BrokerRig()
    peer = rig.connect()
    session = peer.register()
    peer.submit(task(1), task(2, delay_ms=500))
    (_grant,) = peer.claim(session, 1)
    rig.clock.advance_ms(900)
    rig.broker.leadership.leases._advance_time()
    for _ in range(6):
        rig.clock.advance_ms(900)
        rig.broker.leadership.leases._advance_time()
    for service in rig.broker.leadership.services * 2:
        service.run_once()
    rig.broker.leadership.leases._repropose_expiry_at_ms.clear()
    for service in rig.broker.leadership.services * 2:
        if isinstance(service, TimerService):
            service._in_flight.clear()
        service.run_once()
    rig.settle()
    actual = peer.get(task_id(1))
    assert (actual["state"], actual["crashes"]) == ("pending", 1)
    assert peer.state(task_id(2)) == "pending"


def test_proposal_lost_with_leadership_is_repeated():
    """The service receives an error, and the next leader checks again."""
    rig = BrokerRig(has_late_sync=True)
    answers: list[object] = []

    rig.broker.leadership.proposer.propose(Advance(0, 1, 0), 1, 1, lambda answer, index: answers.append(answer))
    rig.settle()
    rig.broker.on_role(False)
    assert isinstance(answers[0], BrokerUnavailable)
    rig.finish_sync()
    assert len(answers) == 1


def test_services_implement_their_protocols():
    propose: periodic.Propose = BrokerRig().broker.leadership.proposer.propose
    assert callable(propose)
