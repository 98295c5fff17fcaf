"""The mutations match the source, their recorded tests exist, and ``make mutants`` counts only real catches."""

import ast
from pathlib import Path

import pytest

from tests.support.suites import function_id
from tests.tools.mutants import suites
from tests.tools.mutants.__main__ import run
from tests.tools.mutants.catalog import MIXED_RESULTS, MUTANTS, PACKAGE_TESTS
from tests.tools.mutants.plant import Change, Mutant, mutate
from tests.tools.mutants.suites import ROOT, read_caught

CHANGES = {mutant.name: mutant.changes for mutant in (*MUTANTS, MIXED_RESULTS)}
SAMPLE_TESTS = """
from sample import QUORUM
def test_quorum(): assert QUORUM == 2
def test_unrelated(): pass
def test_broken(): assert False
"""


def exists(test: str) -> bool:
    path, _, function = function_id(test).partition("::")
    return (ROOT / path).exists() and (not function or f"def {function}(" in (ROOT / path).read_text("utf-8"))


def test_every_mutation_applies_and_leaves_valid_syntax() -> None:
    problems = []
    for name, changes in CHANGES.items():
        try:
            for file, text in mutate(ROOT, name, changes).items():
                ast.parse(text, file)
        except (SystemExit, SyntaxError, FileNotFoundError) as error:
            problems.append(f"{name}: {error}")
    assert not problems, "\n".join(problems)


def test_every_mutation_has_one_record() -> None:
    assert sorted(mutant.name for mutant in MUTANTS) == sorted(read_caught()), "run `make mutants SEARCH=1`"


def test_recorded_tests_and_suites_exist() -> None:
    recorded = [suites.single_test(by) for by in read_caught().values()]
    searched = {suite for group in MUTANTS.values() for suite in group}
    names = {name for suite in (*recorded, *searched) if isinstance(suite, suites.Tests) for name in suite.names}
    assert sorted(name for name in names.union(*PACKAGE_TESTS.values()) if not exists(name)) == []


@pytest.fixture
def sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A tiny project, whose tests start quickly without the installed plugins."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "pytest_timeout")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "sample.py").write_text("QUORUM = 2")
    (tmp_path / "test_sample.py").write_text(SAMPLE_TESTS)
    return tmp_path


def changing_quorum_to(name: str, new: str) -> Mutant:
    return Mutant(name, (Change("sample.py", "2", new),))


def test_mutation_survives_unless_its_recorded_test_fails(sample: Path) -> None:
    quorums = {"caught": "1", "equivalent": "2", "missed": "1", "unrecorded": "1"}
    tests = {"caught": "test_quorum", "equivalent": "test_quorum", "missed": "test_unrelated"}
    mutants = [changing_quorum_to(name, new) for name, new in quorums.items()]
    caught = {name: f"test_sample.py::{test}" for name, test in tests.items()}
    assert run(sample, mutants, caught) == ["equivalent", "missed", "unrecorded"]
    assert (sample / "sample.py").read_text() == "QUORUM = 2"


@pytest.mark.parametrize(
    ("test", "quorum", "culprit"),
    [
        ("test_missing", "1", "test_missing"),
        ("test_broken", "1", "test_broken"),
        ("test_quorum", "undefined", "NameError"),
        ("test_quorum", "__import__('os')._exit(9)", "9"),
    ],
)
def test_failure_for_another_reason_aborts_the_run(sample: Path, test: str, quorum: str, culprit: str) -> None:
    with pytest.raises(SystemExit, match=culprit):
        run(sample, [changing_quorum_to("mutation", quorum)], {"mutation": f"test_sample.py::{test}"})


def test_search_does_not_record_a_test_that_always_fails(sample: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant, caught = changing_quorum_to("equivalent", "2"), {}
    monkeypatch.setitem(MUTANTS, mutant, (suites.Tests(("test_sample.py",)),))
    with pytest.raises(SystemExit, match="test_broken"):
        run(sample, [mutant], caught, "search")
    assert caught == {}
