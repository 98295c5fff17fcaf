"""Runs the examples and example projects in the manual of 0.15.0, unchanged, against the current code.

The current manual changes together with the code, so it cannot show that a program that follows an older one still
works. The current tests run in a copy of the repository that has the old pages. Arguments are passed to pytest.
"""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.integration.upgrade.released import ROOT, unpack
from tests.tools.old_manual.broken_examples import BROKEN_EXAMPLES, BrokenExample
from tests.tools.old_manual.example_tests import EXAMPLE_TESTS
from tq.revision import revision

COMMIT = "e5a921d8"


def copy_with_old_manual(directory: Path) -> None:
    """Copy the repository, and replace its pages and example projects. Pages that are newer than 0.15.0 stay."""
    directory.chmod(0o755)  # Some tests run tq as another user.
    for name in ("tq", "tests", "cluster", "deploy", "docs"):
        shutil.copytree(ROOT / name, directory / name)
    for name in ("pyproject.toml", "LICENSE"):
        shutil.copy(ROOT / name, directory)
    (directory / "tq" / "revision.txt").write_text(revision() or "")  # The copy is outside the repository.
    shutil.rmtree(directory / "docs" / "examples")
    for name in ("docs", "README.md"):
        unpack(directory, COMMIT, name)


@contextmanager
def checkout(upgraded: Sequence[BrokenExample]) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="tq-old-manual-") as name:
        copy_with_old_manual(Path(name))
        for example in upgraded:
            example.upgrade(Path(name))
        yield Path(name)


def run(directory: Path, module: str, *arguments: str) -> int:
    return subprocess.run([sys.executable, "-m", module, *arguments], cwd=directory, check=False).returncode


def check(tests: Sequence[str], broken: Sequence[BrokenExample], options: Sequence[str] = ()) -> str | None:
    """Return the problem, or None if the examples pass and each broken one still needs its upgrade step."""
    with checkout(broken) as directory:
        status = run(directory, "pytest", *options, *tests)
        if status == pytest.ExitCode.TESTS_FAILED:
            status = run(directory, "tests.tools.retry")
    if status:
        return (
            "an example in the manual of 0.15.0 no longer works. Fix the code. If users gain from the change, add its "
            "upgrade step to the changelog and to tests/tools/old_manual/broken_examples.py"
        )
    for example in broken:
        print(f"This test must fail without the upgrade step {example.entry}:", flush=True)
        with checkout([other for other in broken if other != example]) as directory:
            if run(directory, "pytest", "--tb=line", example.test) != pytest.ExitCode.TESTS_FAILED:
                return f"{example.test} does not need the upgrade step {example.entry}. Remove it from BROKEN_EXAMPLES"
    return None


if __name__ == "__main__":
    sys.exit(check(EXAMPLE_TESTS, BROKEN_EXAMPLES, sys.argv[1:]))
