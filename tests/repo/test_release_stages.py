"""``make release`` runs only the stages that are due, and finishes only when all have passed."""

import re
import subprocess

import pytest

from tests.support.programs import program
from tests.tools.performance.readme import SECTIONS
from tests.tools.release.__main__ import main
from tests.tools.release.packages import SUMS
from tests.tools.release.pythons import ROOT
from tests.tools.release.stages import Stage, list_stages

FILES = {
    ".gitignore": "build/\ndist/\n",
    "pyproject.toml": '[project]\nversion = "1.0"\n',
    "README.md": "",
    "docs/releases/changelog.md": "## 1.0 - 2026-12-22\n",
    "docs/reference/performance.md": "".join(f"<!-- {name}: begin tq 1.0 <!-- {name}: end" for name in SECTIONS),
    "docs/guide.md": "",
    "tq/app.py": "",
    "tests/support.py": "",
    "tests/a/test_a.py": 'PAGE = "docs/guide.md"\n',
    "tests/b/test_b.py": "",
}
# A stage logs its name, and then runs the script that a test has left for it.
SCRIPT = "echo $0 >>build/log; if [ -e build/$0.sh ]; then . ./build/$0.sh; fi"
STAGES = [
    Stage("a", ("sh", "-c", SCRIPT, "a"), tests=("tests/a/",)),
    Stage("b", ("sh", "-c", SCRIPT, "b"), tests=("tests/b/",), documents=("README.md",)),
]


class Checkout:
    def __init__(self, root):
        self.root = root
        self.git("init")
        for name, text in FILES.items():
            self.write(name, text)
        self.commit()

    def git(self, *arguments):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
        subprocess.run(["git", *settings, *arguments], cwd=self.root, check=True, capture_output=True)

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "--message=Change")

    def release(self, *arguments):
        """Return the exit status, the stages that ran, and whether the checksums exist."""
        self.write("build/log", "")
        status = main(self.root, STAGES, lambda: self.write(SUMS, ""), arguments)
        return status, (self.root / "build/log").read_text().split(), (self.root / SUMS).exists()


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_failure_hides_no_later_stage_and_only_the_failed_stage_runs_again(checkout):
    checkout.write("build/a.sh", "exit 1")
    assert checkout.release() == (1, ["a", "b"], False)
    assert checkout.release() == (1, ["a"], False)
    checkout.write("build/a.sh", "")
    assert checkout.release() == (0, ["a"], True)
    assert checkout.release() == (0, [], True)


@pytest.mark.parametrize(
    ("path", "due"),
    [
        ("tq/app.py", ["a", "b"]),
        ("tq/new.py", ["a", "b"]),
        ("tests/support.py", ["a", "b"]),
        ("tests/a/test_a.py", ["a"]),
        ("tests/b/test_new.py", ["b"]),
        ("docs/guide.md", ["a"]),
        ("README.md", ["b"]),
        ("docs/other.md", []),
        ("docs/reference/capacity.svg", []),
        ("tq/icon.svg", ["a", "b"]),
    ],
)
def test_change_repeats_only_the_stages_that_depend_on_it(checkout, path, due):
    checkout.release()
    checkout.write(path, "# Changed.")
    checkout.commit()
    assert checkout.release() == (0, due, True)


def test_deleted_input_is_reported(checkout, capsys):
    checkout.release()
    (checkout.root / "tests/b/test_b.py").unlink()
    capsys.readouterr()
    assert checkout.release("--status") == (0, [], True)
    assert re.findall(r"^(\w+) +(passed|due)", output := capsys.readouterr().out, re.M) == [
        ("a", "passed"),
        ("b", "due"),
    ]
    assert "tests/b/test_b.py" in output


def test_stage_that_fails_after_it_has_passed_is_due_and_removes_the_checksums(checkout):
    checkout.release()
    checkout.write("build/b.sh", "exit 1")
    assert checkout.release("--stage=b") == (1, ["b"], False)
    assert checkout.release() == (1, ["b"], False)


def test_stage_that_passed_before_the_commit_counts(checkout):
    checkout.write("tq/new.py", "")
    assert checkout.release("--stage=b") == (0, ["b"], False)
    with pytest.raises(SystemExit, match=r"tq/new\.py"):
        checkout.release()
    checkout.commit()
    assert checkout.release() == (0, ["a"], True)


def test_edit_during_the_run_prevents_the_release(checkout):
    checkout.write("build/b.sh", "echo edited >tq/app.py")
    assert checkout.release() == (1, ["a", "b"], False)
    checkout.commit()
    assert checkout.release() == (0, ["a", "b"], True)


def test_stages_depend_on_the_tests_that_their_targets_run():
    for stage in list_stages():
        command = ("make", "test-worker", "QUICK=") if stage.name.startswith("worker") else stage.command
        if command[0] == "make":
            recipe = subprocess.check_output([program("make"), "--dry-run", *command[1:]], cwd=ROOT, text=True)
            pytest_lines = "".join(re.findall(r"-m pytest .*", recipe))
            paths = re.findall(r" (tests/\S+)", pytest_lines)
            assert [path for path in paths if not f"{path}/".startswith(stage.tests)] == [], stage.name
