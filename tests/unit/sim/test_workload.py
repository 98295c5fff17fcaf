"""Actors behave as real clients do."""

import pytest

from tests.unit.broker.rig import BrokerRig, Peer
from tq.errors import BrokerUnavailable, to_wire
from tq.protocol import messages as m
from tq.sim.random import SeededRandom
from tq.sim.workload.event_listener import EventListener
from tq.sim.workload.shared import Workload


class OneBroker:
    def __init__(self) -> None:
        self.world = BrokerRig()
        self.opened: list[Peer] = []

    @property
    def now_ms(self) -> int:
        return self.world.clock.monotonic_ms()

    def open(self, random: SeededRandom) -> Peer:
        self.opened.append(Peer(self.world))
        return self.opened[-1]


@pytest.mark.parametrize("seed", range(5))
def test_rejected_handshake_closes_connection(seed: int) -> None:
    place = OneBroker()
    actor = EventListener(Workload(place, SeededRandom(seed)), "l1")
    actor.step()
    place.opened[0].answers[1] = m.ErrorReply(1, to_wire(BrokerUnavailable("this node does not know the key yet")))
    actor.step()
    place.world.clock.advance_ms(1_000)
    actor.step()
    assert len(place.opened) == 2
