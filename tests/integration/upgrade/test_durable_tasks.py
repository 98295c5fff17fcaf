"""A suspended durable task resumes under another version of tq without repeating a step."""

import pytest

from tests.integration.upgrade import released
from tests.integration.upgrade.suspended import finish_orders, share_checked_order, suspend_orders
from tests.integration.upgrade.versions import NO_WEB_UI, SETTINGS, use_version

RELEASES = [release for release in released.RELEASES if release.has_steps]


@pytest.mark.parametrize("old", RELEASES, ids=lambda release: release.commit, indirect=True)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(("old", "old"), ("new", "new"), id="everything upgraded"),
        pytest.param(("old", "old"), ("old", "new"), id="worker upgraded first"),
        pytest.param(("new", "new"), ("new", "old"), id="old worker resumes"),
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


@pytest.mark.parametrize("old", [released.THIRD], ids=lambda release: release.commit, indirect=True)
def test_old_worker_does_not_receive_a_checked_history(sandbox, old):
    broker = sandbox.broker(SETTINGS | NO_WEB_UI)
    broker.start_ready()
    share_checked_order(sandbox, broker.address, old.code)
