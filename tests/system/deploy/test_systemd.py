"""Static checks of the systemd units. ``make containers`` also starts them."""

import configparser
import shutil
import subprocess
from pathlib import Path

import pytest

UNITS = Path(__file__).parents[3] / "deploy" / "systemd"
# out of 100; a unit without restrictions scores 96
EXPOSURE_MAX = {"tq-broker.service": 15, "tq-worker@.service": 25}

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


def test_every_unit_has_an_exposure_limit() -> None:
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


def test_a_worker_stops_before_a_local_broker_without_requiring_one() -> None:
    unit = settings("tq-worker@.service")["Unit"]
    assert [key for key, value in unit.items() if "tq-broker.service" in value.split()] == ["after"]


@needs_systemd
@pytest.mark.parametrize("name", EXPOSURE_MAX)
def test_systemd_verify_prints_no_warning(name: str, tmp_path: Path) -> None:
    """``systemd-analyze verify`` exits with 0 even for unknown keys, so any output counts as a failure."""
    unit = tmp_path / name
    unit.write_text((UNITS / name).read_text().replace("/opt/tq/bin/tq ", "/bin/true "))  # The program must exist.
    process = analyze("verify", str(unit))
    assert (process.stdout, process.returncode) == ("", 0)


@needs_systemd
@pytest.mark.parametrize("name", EXPOSURE_MAX)
def test_unit_exposure_is_below_limit(name: str) -> None:
    process = analyze("security", "--offline=yes", f"--threshold={EXPOSURE_MAX[name]}", str(UNITS / name))
    assert process.returncode == 0, process.stdout
