"""Every test belongs to a suite, and the list of costly tests follows from their measured costs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import rotation
from tests.support.suites import CORE_TESTS, COSTLY_TESTS_FILE, SMOKE_TESTS, function_id
from tests.tools.costs import find_costly
from tests.tools.mutants.suites import read_caught

ROOT = Path(__file__).parents[2]
CONFTEST = "from tests.conftest import pytest_addoption, pytest_configure"
MODULE = """
import pytest

def test_plain(): ...

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.release
def test_release(): ...

@pytest.mark.rotating
def test_rotating(): ...
"""
CORE, CLI, SMOKE, OTHER = "unit/raft/new/test_a.py", "unit/cli/test_b.py", "repo/test_layers.py", "new/test_c.py"
EXPECTED = {
    "quick": {CORE: "plain release rotating", SMOKE: "plain"},
    "unit": {CORE: "slow", CLI: "plain slow release rotating"},
    "integration": {SMOKE: "slow rotating", OTHER: "plain slow rotating"},
    "release": {SMOKE: "release rotating", OTHER: "release rotating"},
}


@pytest.mark.parametrize("suite", EXPECTED)
def test_new_tests_join_a_suite_by_their_location(tmp_path, suite):
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = slow")
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for module in (CORE, CLI, SMOKE, OTHER):
        (path := tmp_path / "tests" / module).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(MODULE)
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", "-q", "--collect-only", f"--suite={suite}"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
    )
    expected = {f"tests/{module}::test_{name}" for module, names in EXPECTED[suite].items() for name in names.split()}
    assert {line for line in output.splitlines() if "::" in line} == expected


@pytest.mark.parametrize("location", CORE_TESTS + SMOKE_TESTS)
def test_quick_suite_names_existing_tests(location):
    path, _, function = location.partition("::")
    assert (ROOT / path).exists()
    assert not function or f"def {function}(" in (ROOT / path).read_text()


@pytest.mark.parametrize("slowdown", [0.1, 1, 10])
def test_costly_functions_are_found_but_tables_of_cheap_cases_are_not(slowdown):
    table = {f"a.py::test_table[{number}]": 0.004 for number in range(1_000)}
    sweep = {f"a.py::test_sweep[{number}]": 0.05 for number in range(10)}
    single = {"a.py::test_cheap": 0.05, "a.py::test_costly": 1}
    seconds = {test: cost * slowdown for test, cost in (table | sweep | single).items()}
    assert find_costly(seconds) == ["a.py::test_costly", "a.py::test_sweep"]


def test_costly_test_that_catches_a_mutation_stays_quick():
    catchers = read_caught().values()
    table = {f"a.py::test_table[{number}]": 0.004 for number in range(1_000)}
    assert find_costly(table | dict.fromkeys(catchers, 10)) == []
    assert set(map(function_id, catchers)).isdisjoint(COSTLY_TESTS_FILE.read_text().splitlines())


@pytest.mark.parametrize(("revision", "turn"), [("0000000a", 1), ("0000000b+dirty", 2), (None, 0)])
def test_commit_selects_one_share_for_ci(monkeypatch, revision, turn):
    monkeypatch.setattr(rotation, "revision", lambda: revision)
    marks = [share.marks[0].name for share in rotation.rotating_shares(3)]
    assert marks == ["rotating" if share == turn else "release" for share in range(3)]
