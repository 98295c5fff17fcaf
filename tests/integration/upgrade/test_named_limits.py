"""Named limits during the upgrade from 0.4.0, which has none."""

import pytest

from tests.integration.cluster.processes import ROOT
from tests.integration.cluster.tasks import limited_app
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import SETTINGS, WAIT_S, use_version
from tq import Client
from tq.errors import Unsupported

USES = [("slot", None, 1)]


@pytest.mark.parametrize("old", [released.FOURTH], ids=lambda release: release.commit, indirect=True)
def test_limits_need_an_upgraded_broker_and_an_upgraded_worker(sandbox, old):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old)
    broker.start_ready()
    declaring_worker = sandbox.worker(broker, limited_app.__name__, name="declaring", path=[ROOT])
    old_worker = sandbox.worker(broker, "tq.samples", name="old", path=[old.code])
    declaring_worker.start()
    old_worker.start()
    with Client(broker.address) as client:
        assert client.wait(client.submit("echo", b"before").id, timeout=WAIT_S).result == b"before"
        with pytest.raises(Unsupported):
            client.submit("echo", b"", limits=USES)
        assert declaring_worker.wait(WAIT_S) != 0
        broker.kill()
        use_version(broker, None)
        broker.start_ready()
        # The log is still in format 5, because the downgrade window has not ended.
        limited = client.submit("echo", b"limited", limits=USES)
        assert client.wait(client.submit("echo", b"plain").id, timeout=WAIT_S).result == b"plain"
        assert client.get(limited.id).state == "pending"
        sandbox.worker(broker, "tq.samples", name="new").start()
        assert client.wait(limited.id, timeout=WAIT_S).result == b"limited"
