from __future__ import annotations

import pytest

from tq.bench.feature_costs import BATCH, CUSTOMERS, FEATURES
from tq.bench.tasks import HANDLERS
from tq.testing import memory_broker


@pytest.mark.parametrize("what", FEATURES)
def test_tasks_with_each_feature_run_to_their_end(what: str) -> None:
    with memory_broker() as broker:
        broker.worker(HANDLERS, concurrency=BATCH)
        FEATURES[what](broker.client, 2 * BATCH)
        broker.run_until_done()
        (queue,) = broker.client.queues()
        replaced = 2 * BATCH - CUSTOMERS if "Debounce" in what else 0
        assert (queue.completed, queue.cancelled) == (2 * BATCH - replaced, replaced)
