"""A task sample is bounded, and represents all tasks that were added."""

import pytest

from tq.broker.stats.run_times import SAMPLES_MAX, TaskSample


def sample_positions(count: int, batch_size: int) -> tuple[list[int], int]:
    """Add ``count`` IDs in batches, and return the positions of the sampled IDs and their weight."""
    ids = [position.to_bytes(16) for position in range(count)]
    sample = TaskSample()
    for start in range(0, count, batch_size):
        sample.add(ids[start : start + batch_size])
    return [int.from_bytes(id) for id in sample.ids], sample.weight


def test_sample_keeps_all_of_a_few_tasks() -> None:
    assert sample_positions(SAMPLES_MAX - 1, 5) == (list(range(SAMPLES_MAX - 1)), 1)


@pytest.mark.parametrize("batch_size", [1, 7, 10_000])
def test_sample_has_one_task_from_each_block(batch_size: int) -> None:
    positions, weight = sample_positions(10_000, batch_size)
    assert SAMPLES_MAX // 2 <= len(positions) < SAMPLES_MAX
    assert [position // weight for position in positions] == list(range(len(positions)))
    assert abs(len(positions) * weight - 10_000) < weight
    assert {position % 4 for position in positions} == {0, 1, 2, 3}, "a periodic workload must not be misrepresented"
