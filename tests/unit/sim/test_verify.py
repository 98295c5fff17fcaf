"""``verify`` counts the runs, stops at a violation, and reports how to reproduce it."""

from typing import Any

import pytest

from tests.unit.sim.fake_scenario import FakeScenario
from tq.errors import InternalError
from tq.sim.clock import VirtualClock
from tq.sim.verify import Tally, repeat_command, verify


def run_verify(*outcomes: BaseException | None, nodes: int = 3) -> tuple[Tally, list[int]]:
    """Run one seed per outcome, starting at seed 7. Each run takes one second."""
    clock, progress = VirtualClock(), []
    tally = Tally(7, nodes)

    def play(seed: int, size: int) -> Any:
        assert size == nodes
        clock.advance_ms(1_000)
        outcome = outcomes[seed - 7]
        if outcome is not None:
            raise outcome
        return FakeScenario()

    verify(range(7, 7 + len(outcomes)), tally, clock, lambda tally: progress.append(tally.runs), play)
    return tally, progress


def test_tally_counts_all_runs() -> None:
    tally, progress = run_verify(None, None, None, nodes=5)
    assert progress == [1, 2, 3]
    assert (tally.runs, tally.tasks, tally.answers, tally.events, tally.leaders, tally.snapshots) == (
        3,
        300,
        3_000,
        150,
        6,
        3,
    )
    assert (tally.simulated_ms, tally.wall_ms) == (24_000, 3_000)
    assert tally.faults == {"kill": 6, "power loss": 3}
    assert tally.failure is None
    assert tally.repeat == "tq verify --seed 7 --runs 3 --nodes 5"


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (AssertionError("lost: x"), "lost: x"),
        (AssertionError(), "a broker invariant was violated"),
        (InternalError("the applier has stopped"), "InternalError: the applier has stopped"),
    ],
)
def test_violation_stops_runs_and_reports_seed(error: Exception, message: str) -> None:
    error.add_note("the run stopped at 8000 ms")
    error.add_note("120 kill (n1)")
    tally, progress = run_verify(None, error, None)
    assert progress == [1, 2]
    assert tally.failure is not None
    assert (tally.failure.seed, tally.failure.message) == (8, message)
    assert tally.failure.log == "the run stopped at 8000 ms\n120 kill (n1)"
    assert tally.failure.repeat == "tq verify --seed 8 --runs 1 --nodes 3"


def test_unexpected_error_propagates_with_seed() -> None:
    with pytest.raises(KeyError) as caught:
        run_verify(None, KeyError("a bug"))
    (note,) = caught.value.__notes__
    assert note.endswith(repeat_command(8, 1, 3))
