"""Programs, scripts and configurations that were written for a release find all that they use: names, parameters at
their places, options, settings, HTTP routes and fields, messages. What is new need not be given."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.upgrade.conftest import Old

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
