"""Tests for the workloads of the feature cost benchmark."""

from __future__ import annotations

import pytest

from tq.bench.feature_costs import BATCH, CUSTOMERS, FEATURES
from tq.bench.tasks import HANDLERS
from tq.testing import memory_broker


@pytest.mark.parametrize("feature", FEATURES)
def test_each_feature_workload_runs_to_completion(feature: str) -> None:
    with memory_broker() as broker:
        broker.worker(HANDLERS, concurrency=BATCH)
        FEATURES[feature](broker.client, 2 * BATCH)
        broker.run_until_done()
        (queue,) = broker.client.queues()
        replaced = 2 * BATCH - CUSTOMERS if "Debounce" in feature else 0
        assert (queue.completed, queue.cancelled) == (2 * BATCH - replaced, replaced)
