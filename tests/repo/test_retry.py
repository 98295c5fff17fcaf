"""CI retries only a few tests of real processes, and lists them."""

import json
import os
import subprocess
import sys

import pytest

from tests.tools import retry

REAL = [f"tests/integration/cluster/cli/test_cli.py::test_{name}" for name in "abc"]


def test_deterministic_tests_are_not_retried():
    deterministic = "tests/simulation/cluster/test_crons.py::test_a"
    assert retry.refusal(REAL) is None
    assert deterministic in retry.refusal([*REAL, deterministic])


def test_third_retry_fails_even_in_a_later_stage(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("TQ_RETRIED_TESTS", str(tmp_path / "retried"))
    retry.record(REAL[:2])
    assert capsys.readouterr().out.split()[-2:] == REAL[:2]
    with pytest.raises(SystemExit, match="3 tests"):
        retry.record(REAL[2:])
    assert capsys.readouterr().out.split()[-3:] == REAL


def test_configured_options_do_not_count_as_retried_tests(tmp_path):
    files = {
        "pytest.ini": "[pytest]\naddopts = -q -ra",
        REAL[0].partition("::")[0]: "def test_a(): pass",
        retry.LAST_FAILED: json.dumps({REAL[0]: True}),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    environ = {"TQ_RETRIED_TESTS": "retried", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-P", retry.__file__], cwd=tmp_path, env=os.environ | environ, check=True)
    assert (tmp_path / "retried").read_text().split() == REAL[:1]
