"""Histories in which 0.10.0 stored the readings of callbacks still replay."""

import json

import pytest

from tests.integration.upgrade import clock_readers, released, versions
from tq.testing import assert_replays


@pytest.mark.parametrize("old", [released.TENTH], ids=lambda release: release.commit, indirect=True)
def test_old_histories_replay(old, tmp_path):
    program = "import runpy; runpy.run_module('clock_readers', run_name='__main__')"
    output = versions.run(program, f"unix:{tmp_path}/unused.sock", old.code)
    for history in json.loads(output.splitlines()[-1]).values():
        assert_replays(clock_readers.app, history)
