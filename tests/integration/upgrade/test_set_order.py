"""A step whose argument contains a set keeps its result and its ``step_id`` in another process, and another release."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.upgrade import released
from tests.support import set_values

ROOT = Path(__file__).parents[3]


def check_workers(*workers):
    """Crash one worker in the first call and one in the second, and let a third finish.

    Each worker is ``(directory with tq and its tests, hash seed, order of insertion)``.
    """
    runs = [{}]
    for call, (code, seed, direction) in enumerate(workers):
        environ = {**os.environ, "PYTHONPATH": str(code), "PYTHONHASHSEED": seed}
        argv = [sys.executable, "-P", "-m", set_values.__name__, str(direction), str(call)]
        runs.append(json.loads(subprocess.check_output(argv, input=json.dumps(runs[-1]), env=environ, text=True)))
    ids = {name: [id for run in runs[1:] for id in run[name]["ids"]] for name in runs[-1]}
    assert not {name: each for name, each in ids.items() if list(map(each.index, each)) != [0, 0, 2, 2]}


@pytest.mark.parametrize("seeds", ["123", ["random"] * 3], ids=["fixed", "random"])
def test_order_of_sets_does_not_matter(seeds):
    check_workers(*zip([ROOT] * 3, seeds, (1, -1, 1), strict=True))


def test_keys_are_shared_with_the_previous_release(tmp_path):
    for path in ("tq", "tests"):
        released.unpack(tmp_path, released.PREVIOUS.commit, path)
    check_workers((ROOT, "1", 1), (tmp_path, "2", -1), (ROOT, "3", 1))
