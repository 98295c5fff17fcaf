"""Cancellation and retry with the last release that lacks the fields for kept start times and predecessors."""

import pytest

from tests.integration.upgrade import released
from tests.integration.upgrade.versions import SETTINGS, run, use_version

PROGRAM = """
from staged_imports import *
original = fetch.options(expires_in=600).task(1).then(fetch).submit()
for handle in (original, app.workflow(original.id)):
    print(handle.cancel(wait=30), handle.retry(delay=3600), original.steps[0].status().state)
"""


@pytest.mark.parametrize("old", [released.TENTH], ids=lambda release: release.commit, indirect=True)
@pytest.mark.parametrize("older", ["broker", "client"])
def test_both_handles_cancel_and_retry(sandbox, old, older):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old if older == "broker" else None)
    broker.start_ready()
    output = run(PROGRAM, broker.address, old.code if older == "client" else None)
    assert output.split() == ["cancelled", "waiting", "scheduled"] * 2
