"""The tool that runs a release's tests against the current code."""

import pytest

from tests.integration.upgrade.released import PREVIOUS
from tests.tools.released_tests.__main__ import confirm_failures, prepare, run_tests
from tests.tools.released_tests.differences import find_obsolete, find_unlisted, listed_tests
from tests.tools.released_tests.selection import select_changed

RELEASED = {
    "tests/conftest.py": "import pytest\nfrom tests.keys import keys\n@pytest.fixture\ndef app(): return 'app'",
    "tests/keys.py": "import pytest\n@pytest.fixture(autouse=True)\ndef keys(): return 'key'",
    "tests/unit/conftest.py": "from tests.support.restricted_keys import restricted_keys",
    "tests/support/restricted_keys.py": "import pytest\n@pytest.fixture(autouse=True)\ndef restricted_keys(): 'patch'",
    "tests/rig.py": "LIMIT = 'limit'\ndef check(): return LIMIT\ndef unused(): return 'unused'",
    "tests/tasks.py": "jobs = object()\n@jobs.task\ndef job(): return 'job'",
    "tests/unit/test_a.py": """
import pytest
from tests import rig
from tests.rig import check
from tests.tasks import jobs
from tq import Name
pytestmark = pytest.mark.timeout(10)
def test_plain(): assert Name == 'plain'  # A comment.
def test_fixture(app): ...
def test_helper(): check()
def test_module(): rig.check()
def test_registry(): jobs.run()
""",
}
ALL = {"test_plain", "test_fixture", "test_helper", "test_module", "test_registry"}


def find_selected(tmp_path, released, current):
    for root, files in {"released": released, "current": current}.items():
        for name, text in files.items():
            (tmp_path / root / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / root / name).write_text(text)
    arguments = select_changed(tmp_path / "released", tmp_path / "current", [tmp_path / "released" / "tests"])
    return ALL - {argument.partition("::")[2] for argument in arguments} if arguments else set()


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("A comment", "Another comment", set()),
        ("def test_plain", "def test_new(): ...\ndef test_plain", set()),
        ("tests/unit/test_a.py", "tests/unit/moved/test_a.py", set()),
        ("tests/unit/test_a.py", "tests/unit/deleted.txt", ALL),
        ("'plain'", "'other'", {"test_plain"}),
        ("def test_plain", "@pytest.mark.skip\ndef test_plain", {"test_plain"}),
        ("def test_plain", "def test_renamed", {"test_plain"}),
        ("from tq import", "from tq.moved import", {"test_plain"}),
        ("'app'", "'other'", {"test_fixture"}),
        ("'limit'", "'other'", {"test_helper", "test_module"}),
        ("'unused'", "'other'", {"test_module"}),
        ("'job'", "'other'", {"test_registry"}),
        ("'key'", "'other'", ALL),
        ("'patch'", "'other'", set()),
        ("timeout(10)", "skip", ALL),
    ],
)
def test_ci_runs_only_the_released_tests_that_have_changed(tmp_path, old, new, expected):
    current = {name.replace(old, new): text.replace(old, new) for name, text in RELEASED.items()}
    assert find_selected(tmp_path, RELEASED, current) == expected


@pytest.mark.parametrize("source", ["def test_plain(snapshot): ...", "def test_plain(): open(__file__)"])
def test_released_test_that_may_read_files_always_runs(tmp_path, source):
    files = {name: text.replace("def test_plain", f"{source}  #") for name, text in RELEASED.items()}
    assert find_selected(tmp_path, files, files) == {"test_plain"}


def test_deselection_does_not_hide_a_changed_test_with_a_longer_name(tmp_path):
    released = {**RELEASED, "tests/unit/test_a.py": RELEASED["tests/unit/test_a.py"] + "def test_plain_too(): ..."}
    assert find_selected(tmp_path, released, RELEASED) == {"test_plain"}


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
