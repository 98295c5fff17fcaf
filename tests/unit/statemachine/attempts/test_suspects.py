"""Tasks that reach ``crashes_max`` together take turns, and only the one that crashes in its turn dies."""

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.limits import HOUR_MS
from tq.statemachine import commands as c
from tq.statemachine.replay_only import SUSPECTS_FORMAT
from tq.statemachine.settings import Settings

RUN_MS = 30_000


class Crashes(Driver):
    """A cluster whose first ``count`` tasks have lost their worker ``crashes_max`` times."""

    def __init__(self, count=3, crashes_max=3, run_ms=RUN_MS, **options) -> None:
        super().__init__(Settings(crashes_max=crashes_max), **options)
        self.numbers = range(1, count + 1)
        self.open_session()
        self.submit(*self.numbers)
        for _ in range(crashes_max):
            self.claim(count)
            self.lose_worker(run_ms)

    def lose_worker(self, after_ms=RUN_MS) -> None:
        self.now_ms += after_ms
        self.execute(c.SessionsEnd([SESSION]))
        self.open_session()

    def wait(self, ms=5_000) -> int:
        self.now_ms += ms
        return self.advance(c.Timer.DUE)

    def start(self, after_ms=5_000) -> list[tuple[bytes, int]]:
        self.wait(after_ms)
        return self.claim(100)

    def states(self) -> list[str]:
        return [self.state(number) for number in self.numbers]


def test_only_the_task_that_crashes_in_its_turn_dies():
    d = Crashes()
    [first] = d.start()
    assert d.start() == []
    assert "turn" in explain(d.txn, id_of(2), d.now_ms, None)[0]
    d.complete(*first)
    d.restart()
    d.submit(9)
    assert len(d.start()) == 2
    d.lose_worker()
    for lease in d.start():
        d.complete(*lease)
    assert [*d.states(), d.state(9)] == ["completed", "dead", "completed", "completed"]
    assert (d.view(2)["reason"], d.view(2)["crashes"]) == ("poison", 4)


@pytest.mark.parametrize("options", [{"count": 1}, {"crashes_max": 1}, {"format_": SUSPECTS_FORMAT - 1}])
def test_no_turn_without_neighbours_or_reruns_or_the_log_format(options):
    assert set(Crashes(**options).states()) == {"dead"}


def test_turn_waits_for_a_worker_and_precedes_the_backlog():
    d = Crashes()
    d.submit(9)
    d.wait()
    d.wait(HOUR_MS // 2)
    assert [id for id, _fence in d.claim(100)] == [id_of(1), id_of(9)]


def test_endless_task_passes_its_turn_on_and_survives_the_culprit():
    d = Crashes(2)
    for turn_ms in (2 * RUN_MS, 8 * RUN_MS):
        assert len(d.start()) == 1
        assert d.start(RUN_MS) == []
        assert len(d.start(turn_ms)) == 1
        d.lose_worker()
    assert d.states() == ["scheduled", "dead"]


def test_suspect_is_not_blamed_beside_a_task_that_has_also_crashed():
    d = Crashes(2)
    d.submit(9)
    d.claim()
    d.lose_worker()
    assert len(d.start()) == 2
    d.lose_worker()
    assert d.states() == ["scheduled", "scheduled"]


def test_cancelled_holder_frees_the_turn_and_its_retry_needs_none():
    d = Crashes()
    d.wait()
    d.execute(c.Cancel([id_of(1)], 0))
    d.execute(c.Retry(operation=d.new_operation_id(), ids=[id_of(1)], delay_ms=1))
    d.wait()
    assert d.states() == ["pending", "pending", "scheduled"]


def test_waits_and_extra_crashes_are_limited():
    d = Crashes(run_ms=100 * HOUR_MS)
    for hours in (1, 2, 4, 8, 16):
        assert len(d.start(5_000)) == 1
        assert d.start(hours * HOUR_MS - 5_001) == []
        assert len(d.start(1)) == 2
        d.lose_worker(100 * HOUR_MS)
    assert (d.states(), d.view(1)["crashes"]) == (["dead"] * 3, 8)


def test_waiting_costs_one_timer_a_second_for_any_number_of_suspects():
    d = Crashes(50)
    assert {d.wait(1_000) for _ in range(120)} == {1}
