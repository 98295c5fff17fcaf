"""Step keys, readings of the clock and retries with 0.11.0, the last release that does not report early starts."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.upgrade import clock_readers, released
from tests.integration.upgrade.versions import SETTINGS, run, use_version
from tests.support import set_values
from tq.testing import assert_replays

ROOT = Path(__file__).parents[3]
UNSTABLE = ("mixed", "time", "address")  # In both releases, the first ID of these values depends on the process.
PROGRAM = """
from staged_imports import *
original = fetch.options(delay=3600).task(1).then(fetch).submit()
for retry in (original.retry, app.workflow(original.id).retry, lambda: app.client.retry_where(state="cancelled")):
    original.steps[0].update(delay=3600)
    original.cancel(wait=30)
    retry()
    print(original.steps[0].status().state)
"""

pytestmark = pytest.mark.parametrize("old", [released.ELEVENTH], ids=lambda release: release.commit, indirect=True)


@pytest.mark.parametrize("seed", ["1", pytest.param("random", marks=pytest.mark.release)])
def test_steps_with_sets_keep_their_ids(old, seed):
    def step_ids(code: Path) -> dict[str, list[str]]:
        environ = {"PYTHONPATH": f"{code}:{ROOT}", "PYTHONHASHSEED": seed}
        output = subprocess.check_output(
            [sys.executable, "-P", set_values.__file__, "1", "2"], input=b"{}", env=environ
        )
        return {name: each["ids"] for name, each in json.loads(output).items() if name not in UNSTABLE}

    assert step_ids(ROOT) == step_ids(old.code)


def test_old_readings_replay(old, tmp_path):
    program = "import runpy; runpy.run_module('clock_readers', run_name='__main__')"
    output = run(program, f"unix:{tmp_path}/unused.sock", old.code)
    for history in json.loads(output.splitlines()[-1]).values():
        assert_replays(clock_readers.app, history)


@pytest.mark.parametrize("older", ["broker", "client"])
def test_retries_of_scheduled_tasks_work(sandbox, old, older):
    broker = sandbox.broker(SETTINGS)
    use_version(broker, old if older == "broker" else None)
    broker.start_ready()
    output = run(PROGRAM, broker.address, old.code if older == "client" else None)
    assert output.split() == ["scheduled", "scheduled", "pending"]
