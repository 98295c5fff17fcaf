"""When a process has lived long enough."""

from __future__ import annotations

import pytest

from tq import limits
from tq.sim.random import SeededRandom
from tq.worker.executors.recycling import NO_RECYCLING, RecyclingBudget, RecyclingLimits


def tasks_of_a_life(tasks_max: int, seed: int) -> int:
    life = RecyclingBudget(RecyclingLimits(tasks_max=tasks_max), SeededRandom(seed))
    for count in range(1, 10_000):
        why = life.count_task()
        if why is not None:
            assert "--max-tasks" in why
            assert f" {count})" in why
            return count
    raise AssertionError("it lives for ever")


def test_lives_end_after_so_many_tasks_and_not_all_at_once() -> None:
    lives = [tasks_of_a_life(1_000, seed) for seed in range(50)]
    assert max(lives) <= 1_000
    assert min(lives) >= 900
    assert len(set(lives)) > 30


@pytest.mark.parametrize("count", [1, 2, 9])
def test_small_numbers_are_kept(count: int) -> None:
    assert tasks_of_a_life(count, 7) == count


def test_lives_end_above_so_much_memory() -> None:
    recycling = RecyclingLimits(memory_bytes_max=1_000 * limits.MIB)
    bounds = set()
    for seed in range(20):
        life = RecyclingBudget(recycling, SeededRandom(seed))
        life.count_task()
        bound = next(mb for mb in range(1, 1_100) if life.check_memory(mb * limits.MIB) is not None)
        assert f" {bound} MiB" in str(life.check_memory(bound * limits.MIB))
        bounds.add(bound)
    assert min(bounds) >= 900
    assert max(bounds) <= 1_001
    assert len(bounds) > 10


def test_one_that_is_too_large_from_the_start_runs_a_task_in_each_life() -> None:
    life = RecyclingBudget(RecyclingLimits(memory_bytes_max=1), SeededRandom(7))
    assert life.check_memory(limits.MIB) is None
    life.count_task()
    assert life.check_memory(limits.MIB) is not None


def test_without_limits_it_lives_on() -> None:
    life = RecyclingBudget(NO_RECYCLING, SeededRandom(7))
    assert (NO_RECYCLING.is_enabled, life.has_memory_limit) == (False, False)
    assert RecyclingLimits(tasks_max=1).is_enabled
    assert RecyclingLimits(memory_bytes_max=1).is_enabled
    assert {life.count_task() for _ in range(1_000)} == {None}
    assert life.check_memory(1 << 60) is None
