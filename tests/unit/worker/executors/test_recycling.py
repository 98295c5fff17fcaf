"""The task and memory limits after which a process is recycled."""

import pytest

from tq import limits
from tq.sim.random import SeededRandom
from tq.worker.executors.recycling import NO_RECYCLING, RecyclingBudget, RecyclingLimits


def tasks_until_recycling(tasks_max: int, seed: int) -> int:
    budget = RecyclingBudget(RecyclingLimits(tasks_max=tasks_max), SeededRandom(seed))
    for count in range(1, 10_000):
        reason = budget.count_task()
        if reason is not None:
            assert "--max-tasks" in reason
            assert f" {count})" in reason
            return count
    raise AssertionError("it lives for ever")


def test_task_limit_has_jitter() -> None:
    task_counts = [tasks_until_recycling(1_000, seed) for seed in range(50)]
    assert max(task_counts) <= 1_000
    assert min(task_counts) >= 900
    assert len(set(task_counts)) > 30


@pytest.mark.parametrize("count", [1, 2, 9])
def test_small_task_limits_are_exact(count: int) -> None:
    assert tasks_until_recycling(count, 7) == count


def test_memory_limit_has_jitter() -> None:
    recycling = RecyclingLimits(memory_bytes_max=1_000 * limits.MIB)
    bounds = set()
    for seed in range(20):
        budget = RecyclingBudget(recycling, SeededRandom(seed))
        budget.count_task()
        bound = next(mb for mb in range(1, 1_100) if budget.check_memory(mb * limits.MIB) is not None)
        assert f" {bound} MiB" in str(budget.check_memory(bound * limits.MIB))
        bounds.add(bound)
    assert min(bounds) >= 900
    assert max(bounds) <= 1_001
    assert len(bounds) > 10


def test_oversized_process_still_runs_one_task() -> None:
    budget = RecyclingBudget(RecyclingLimits(memory_bytes_max=1), SeededRandom(7))
    assert budget.check_memory(limits.MIB) is None
    budget.count_task()
    assert budget.check_memory(limits.MIB) is not None


def test_no_limits_means_no_recycling() -> None:
    budget = RecyclingBudget(NO_RECYCLING, SeededRandom(7))
    assert (NO_RECYCLING.is_enabled, budget.has_memory_limit) == (False, False)
    assert RecyclingLimits(tasks_max=1).is_enabled
    assert RecyclingLimits(memory_bytes_max=1).is_enabled
    assert {budget.count_task() for _ in range(1_000)} == {None}
    assert budget.check_memory(1 << 60) is None
