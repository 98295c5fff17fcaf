"""The tool that runs a release's tests against the current code."""

from tests.integration.upgrade.released import PREVIOUS
from tests.tools.released_tests.__main__ import confirm_failures, prepare, run_tests
from tests.tools.released_tests.differences import find_obsolete, find_unlisted, listed_tests


def test_listing_a_file_or_a_test_excuses_no_other_test():
    failed = ["a.py::test_b[1]", "a.py::test_b[2]", "c.py", "d.py::test_e"]
    listed = {"a.py::test_b", "a.py::test_b[1]", "c.py", "d.py"}
    assert find_unlisted(failed, listed) == ["a.py::test_b[2]", "d.py::test_e"]
    assert find_obsolete(failed, listed) == ["a.py::test_b", "d.py"]


def test_changed_default_is_reported(tmp_path):
    prepare(tmp_path, PREVIOUS.commit)
    with (tmp_path / "tq" / "limits.py").open("a") as limits:
        limits.write("LEASE_MS_DEFAULT += 1_000\n")
    unlisted = find_unlisted(run_tests(tmp_path, ["tests/unit/test_config.py"]), listed_tests(PREVIOUS.commit))
    assert "tests/unit/test_config.py::test_values_are_plain_types" in unlisted


def test_failure_counts_only_if_it_repeats(tmp_path, capsys):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_a.py").write_text("def test_flaky(): pass\ndef test_broken(): assert False")
    flaky, broken = "test_a.py::test_flaky", "test_a.py::test_broken"
    assert confirm_failures(tmp_path, [broken, flaky]) == [broken]
    assert flaky in capsys.readouterr().out
