"""A scenario in which a complete node loses power at every write, sync and checkpoint."""

import copy
import os

import pytest

from tests.simulation.cluster.one_node import BrokerProcess, SimHost, verify_history
from tq.sim.disk import PowerLoss
from tq.sim.random import SeededRandom

LONG = os.environ.get("TQ_LONG") == "1"
LOSSES = 8 if LONG else 2
PROCESS_COUNT = 3
STEPS_PER_START = 22


def play(host: SimHost) -> None:
    for _ in range(PROCESS_COUNT):
        process = BrokerProcess(host)
        for _ in range(STEPS_PER_START):
            process.step()
        if host.random.below(2):
            process.stop()
        host.replays += process.broker.replica.applier.statistics().replays
        host.crash()


def recover(host: SimHost, seed: int) -> None:
    """Restart after a power loss, lose power again shortly afterwards, then restart and finish all tasks."""
    random = SeededRandom(seed)
    host.lose_power(random)
    host.disk.stop_at(host.disk.steps + 1 + random.below(40))
    try:
        process = BrokerProcess(host)
        for _ in range(6):
            process.step()
        host.crash()
    except PowerLoss:
        host.lose_power(random)
    host.disk.stop_at(None)
    process = BrokerProcess(host)
    process.drain()
    verify_history(host)


def run_without_faults(seed: int, *, late: bool) -> SimHost:
    host = SimHost(seed, late=late)
    play(host)
    return host


def at_every_step(seed: int, *, late: bool, every: int = 1) -> int:
    """Cut the power at one in ``every`` disk operations, and return the number of runs."""
    total_steps = run_without_faults(seed, late=late).disk.steps
    assert total_steps > 100
    steps = range(1, total_steps + 1, every)
    for step in steps:
        host = SimHost(seed, late=late)
        host.disk.stop_at(step)
        with pytest.raises(PowerLoss):
            play(host)
        for loss in range(LOSSES):
            try:
                recover(copy.deepcopy(host), 1_000 * step + loss)
            except BaseException as error:
                error.add_note(f"seed {seed}, late {late}, power lost at step {step}, loss {loss}")
                raise
    return len(steps) * LOSSES
