"""The units, as far as can be seen without starting them: ``make containers`` does that."""

from __future__ import annotations

import configparser
import shutil
import subprocess
from pathlib import Path

import pytest

UNITS = Path(__file__).parents[3] / "deploy" / "systemd"
EXPOSURE_MAX = {"tq-broker.service": 15, "tq-worker@.service": 25}  # of 100; a unit that says nothing has 96

needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="needs systemd-analyze (Debian: systemd)"
)


def analyze(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["systemd-analyze", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        check=False,
    )


def test_all_units_are_looked_at() -> None:
    assert {path.name for path in UNITS.glob("*.service")} == set(EXPOSURE_MAX)


def settings(name: str) -> configparser.ConfigParser:
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.read(UNITS / name)
    return unit


@pytest.mark.parametrize("name", EXPOSURE_MAX)
def test_a_unit_is_restarted_however_often_it_fails(name: str) -> None:
    unit = settings(name)
    assert (unit["Service"]["Restart"], unit["Unit"]["StartLimitIntervalSec"]) == ("always", "0")


def test_a_worker_outlives_a_child_that_runs_out_of_memory() -> None:
    assert settings("tq-worker@.service")["Service"]["OOMPolicy"] == "continue"


@needs_systemd
@pytest.mark.parametrize("name", EXPOSURE_MAX)
def test_systemd_has_nothing_to_say(name: str, tmp_path: Path) -> None:
    """It warns of keys that it does not know, and ends with 0: any word is one too many."""
    unit = tmp_path / name
    unit.write_text((UNITS / name).read_text().replace("/opt/tq/bin/tq ", "/bin/true "))  # it must be there
    done = analyze("verify", str(unit))
    assert (done.stdout, done.returncode) == ("", 0)


@needs_systemd
@pytest.mark.parametrize("name", EXPOSURE_MAX)
def test_a_unit_may_do_little(name: str) -> None:
    done = analyze("security", "--offline=yes", f"--threshold={EXPOSURE_MAX[name]}", str(UNITS / name))
    assert done.returncode == 0, done.stdout
