"""CI retries only a few tests of real processes, and lists them."""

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
