"""Batch tasks during the upgrade from 0.4.0, which has none."""

import pytest

from tests.integration.cluster.processes import ROOT
from tests.integration.upgrade import batch_workload, released
from tests.integration.upgrade.batch_workload import app, measure
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, use_version


@pytest.mark.parametrize("old", [released.FOURTH], ids=lambda release: release.commit, indirect=True)
def test_items_run_alone_until_the_broker_is_upgraded(sandbox, old, monkeypatch):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    monkeypatch.setattr(app, "brokers", broker.address)
    early_worker = sandbox.worker(broker, batch_workload.__name__, name="early", path=[ROOT])
    early_worker.start()
    with app:
        assert [handle.result(timeout=WAIT_S) for handle in measure.submit_many([(1,), (2,)])] == [1, 1]
        early_worker.stop()
        backlog = measure.submit_many([(1,), (2,)])
        broker.kill()
        use_version(broker, None)
        broker.start_ready()
        sandbox.worker(broker, batch_workload.__name__, name="late", path=[ROOT]).start()
        assert [handle.result(timeout=WAIT_S) for handle in backlog] == [2, 2]
