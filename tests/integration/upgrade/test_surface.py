"""Programs, scripts and configurations that were written for a release find all that they use: names, parameters at
their places, options, settings, HTTP routes and fields, messages. What is new need not be given."""

from __future__ import annotations

import json
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.integration.upgrade.conftest import Old
from tests.integration.upgrade.released import SECOND, THIRD, unpack
from tq._compat import old_paths

Surface = dict[str, list[str]]
MADE_BY_TQ = {"tq.AsyncEvents()", "tq.Events()", "tq.contrib.django.OnCommit()"}
"""Programs get these and do not make them."""


def surface(code: Path | None) -> tuple[Surface, Surface]:
    script = Path(__file__).with_name("surface.py")
    done = subprocess.run(
        [sys.executable, "-P", str(script)], env={} if code is None else {"PYTHONPATH": str(code)},
        capture_output=True, check=False, timeout=60,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr.decode()
    offers, asks = json.loads(done.stdout)
    return offers, asks


@pytest.fixture(scope="module")
def today() -> tuple[Surface, Surface]:
    return surface(None)


def test_all_that_a_release_offered_is_there(old: Old, today: tuple[Surface, Surface]) -> None:
    offers, asks = surface(old.code)
    gone = {place: missing for place, names in offers.items() if (missing := set(names) - {*today[0].get(place, ())})}
    assert gone == {}
    asked = {
        place: more
        for place, names in today[1].items()
        if place in offers and place not in MADE_BY_TQ and (more := {*names} - {*asks.get(place, ())})
    }
    assert asked == {}


@pytest.mark.parametrize("commit", [SECOND.commit, THIRD.commit])
def test_released_module_paths_can_be_imported(tmp_path: Path, commit: str) -> None:
    code = unpack(tmp_path, commit)
    modules = [".".join(path.relative_to(code).with_suffix("").parts) for path in code.rglob("*.py")]
    assert len(modules) > 500
    assert [name for name in modules if find_spec(old_paths().get(name, name)) is None] == []


@pytest.mark.parametrize(("before", "now"), old_paths().items())
def test_an_old_path_leads_to_the_module(before: str, now: str) -> None:
    sys.modules.pop(before, None)
    with pytest.warns(DeprecationWarning, match=f"{before} has moved: import {now}"):
        found = import_module(before)
    assert found is import_module(now)
