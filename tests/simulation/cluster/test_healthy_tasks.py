"""A few seeds of ``make sim KIND=healthy``."""

from __future__ import annotations

from tests.simulation.cluster.healthy_tasks import play


def test_healthy_tasks_survive_their_neighbours():
    assert play(8).killers


def test_healthy_tasks_with_timeouts_survive_outages():
    assert not play(4).is_crashing
