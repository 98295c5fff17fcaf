"""Histories with a step in ``finally`` that the previous release has written resume or unwind."""

import shutil
from pathlib import Path

import pytest

from tests.integration.cluster.processes import eventually
from tests.integration.upgrade import released
from tests.integration.upgrade.suspended import WAIT_S, take_effects
from tests.integration.upgrade.versions import NO_WEB_UI, SETTINGS
from tq import Client, Retry

ORDERS = ("approved", "cancelled", "failed")
RETRY = Retry(max_attempts=2, backoff_base=0)


@pytest.mark.parametrize("old", [released.PREVIOUS], ids=lambda release: release.commit, indirect=True)
def test_old_histories_resume_or_unwind_without_repeating_a_step(sandbox, old):
    shutil.copy(Path(__file__).with_name("locking_orders.py"), sandbox.folder)
    broker = sandbox.broker(SETTINGS | NO_WEB_UI)
    broker.start_ready()
    worker = sandbox.worker(broker.address, "locking_orders", path=[old.code, sandbox.folder])
    worker.start()
    with Client(broker.address) as client:
        payloads = (f'{{"order": "{order}"}}'.encode() for order in ORDERS)
        approved, cancelled, failed = (client.submit("sell", payload, retry=RETRY).id for payload in payloads)
        assert client.wait(failed, WAIT_S).state == "dead"
        eventually("the orders are suspended", lambda: len(client.list(state="waiting").tasks) == 2, worker, WAIT_S)
        assert worker.stop() == 0, worker.tail()
        assert take_effects(sandbox)["failed"] == ["lock", "charge", "unlock"]

        sandbox.worker(broker.address, "locking_orders", path=[sandbox.folder]).start()
        client.signal(approved, "approval", b"true", content_type="application/json")
        client.cancel(cancelled)
        client.retry(failed)
        states = [client.wait(id, WAIT_S).state for id in (approved, cancelled, failed)]
    assert states == ["completed", "cancelled", "dead"]
    assert take_effects(sandbox) == {"approved": ["ship", "unlock"], "cancelled": ["unlock"]}
