"""A suspended durable task resumes during a rolling upgrade without repeating a step."""

import pytest

from tests.integration.upgrade import released
from tests.integration.upgrade.suspended import finish_orders, suspend_orders
from tests.integration.upgrade.versions import NO_WEB_UI, SETTINGS, use_version


@pytest.mark.parametrize("old", [released.PREVIOUS], ids=lambda release: release.commit, indirect=True)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(("old", "old"), ("new", "new"), id="everything upgraded"),
        pytest.param(("old", "old"), ("old", "new"), id="worker upgraded first"),
        pytest.param(("old", "old"), ("new", "old"), id="broker upgraded first"),
    ],
)
def test_suspended_tasks_resume(sandbox, old, before, after):
    """``before`` and ``after`` are the versions of the broker and of the worker."""
    broker = sandbox.broker(SETTINGS)
    for phase, (broker_version, worker_version) in ((suspend_orders, before), (finish_orders, after)):
        use_version(broker, old if broker_version == "old" else None)
        broker.start_ready()
        phase(sandbox, broker.address, old.code if worker_version == "old" else None)
        broker.kill()


@pytest.mark.parametrize("old", [released.PREVIOUS], ids=lambda release: release.commit, indirect=True)
def test_old_worker_resumes_the_histories_of_a_new_one(sandbox, old):
    broker = sandbox.broker(SETTINGS | NO_WEB_UI)
    broker.start_ready()
    suspend_orders(sandbox, broker.address, None)
    finish_orders(sandbox, broker.address, old.code)
