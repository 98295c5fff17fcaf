"""Programs, scripts and configuration files written for a release still work.

Every name, parameter position, option, setting, HTTP route, HTTP field and protocol message must still exist, and
everything new must be optional.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.upgrade.conftest import Old

Surface = dict[str, list[str]]
CONSTRUCTED_BY_TQ = {"tq.AsyncEvents()", "tq.Events()", "tq.contrib.django.OnCommit()"}
"""Classes that tq returns and that programs never construct."""


def surface(code: Path | None) -> tuple[Surface, Surface]:
    script = Path(__file__).with_name("surface.py")
    process = subprocess.run(
        [sys.executable, "-P", str(script)], env={} if code is None else {"PYTHONPATH": str(code)},
        capture_output=True, check=False, timeout=60,
    )  # fmt: skip
    assert process.returncode == 0, process.stderr.decode()
    offered, required = json.loads(process.stdout)
    return offered, required


@pytest.fixture(scope="module")
def current_surface() -> tuple[Surface, Surface]:
    return surface(None)


def test_public_interface_is_backward_compatible(old: Old, current_surface: tuple[Surface, Surface]) -> None:
    offered, required = surface(old.code)
    removed = {
        location: missing
        for location, names in offered.items()
        if (missing := set(names) - {*current_surface[0].get(location, ())})
    }
    assert removed == {}
    newly_required = {
        location: added
        for location, names in current_surface[1].items()
        if location in offered
        and location not in CONSTRUCTED_BY_TQ
        and (added := {*names} - {*required.get(location, ())})
    }
    assert newly_required == {}
