"""Tests of which IDs the state machine reads from a step record."""

import pytest

from tq.model.step_record import encode_tasks
from tq.statemachine.durable.record_ids import read_ids


@pytest.mark.parametrize(("log_format", "count", "tracked"), [(5, 8, 8), (5, 9, 0), (6, 9, 9), (6, 1_001, 1_000)])
def test_each_log_format_keeps_its_limit(log_format: int, count: int, tracked: int) -> None:
    ids = [number.to_bytes(16) for number in range(count)]
    assert read_ids(encode_tasks(b"key", "batch", ids), log_format) == ids[:tracked]
