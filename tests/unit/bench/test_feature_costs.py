"""Tests for the workloads of the feature cost benchmark."""

import pytest

from tq.bench import watched_tasks
from tq.bench.feature_costs import BATCH, CUSTOMERS, FEATURES, submit_watched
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


def test_each_watched_task_triggers_a_hook() -> None:
    with memory_broker() as broker:
        broker.run(watched_tasks.app)
        submit_watched(broker.client, BATCH)
        broker.run_until_done()
        assert [queue.completed for queue in broker.client.queues()] == [2 * BATCH]
