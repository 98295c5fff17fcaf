"""Runs a release's own tests and documentation examples, unchanged, against the current code.

The current tests change together with the code, so they cannot show that a released program still works.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.integration.upgrade import released
from tests.support.environment import clear_tq_variables
from tests.tools import retry
from tests.tools.released_tests import differences, private_names, selection
from tq.revision import revision


def prepare(directory: Path, commit: str) -> None:
    """Create a checkout of the release in which only the ``tq`` package is current."""
    directory.chmod(0o755)  # Some tests run tq as another user.
    released.unpack(directory, commit, ".")
    shutil.rmtree(directory / "tq")
    shutil.copytree(released.ROOT / "tq", directory / "tq")
    private_names.restore(directory / "tq")
    (directory / "tq" / "revision.txt").write_text(revision() or "")  # The copy is outside the repository.


def run_tests(directory: Path, arguments: Sequence[str]) -> list[str]:
    """Run pytest in the checkout, and return the failed tests and the files that could not be imported."""
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "--cache-clear", "--continue-on-collection-errors"]
    # A renamed name keeps working with a warning, which the release's settings would turn into an error.
    command += ["-W", "default::DeprecationWarning", "--snapshot-warn-unused"]
    # After an edit, Streamlit imports everything on PYTHONPATH again, whereas an installed tq keeps its state.
    environ = {**os.environ, "PYTHONPATH": str(directory), "STREAMLIT_SERVER_FOLDER_WATCH_BLACKLIST": str(directory)}
    status = subprocess.run([*command, *arguments], cwd=directory, env=environ, check=False).returncode
    failed = retry.read_failed(directory)
    if status != (pytest.ExitCode.TESTS_FAILED if failed else pytest.ExitCode.OK):
        sys.exit(f"the release's tests did not run completely: pytest exited with {status}")
    return failed


def confirm_failures(directory: Path, failed: list[str]) -> list[str]:
    """Run the failed tests once more, and return those that fail again.

    A race in a released test cannot be fixed, so any test is retried, and none counts towards the limit on retries.
    """
    repeated = run_tests(directory, failed) if failed else []
    for test in failed:
        if test not in repeated:
            print(f"passed only on a retry: {test}")
    return repeated


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.released_tests", description=__doc__)
    parser.add_argument("tests", nargs="*", help="paths or test IDs in the release; defaults to all public behaviour")
    parser.add_argument("--release", default=released.PREVIOUS.commit, help="a commit; defaults to the last release")
    parser.add_argument("--quick", action="store_true", help="run only the main tests that have changed, as CI does")
    parser.add_argument("--processes", type=int, default=0, help="the number of pytest-xdist workers")
    options = parser.parse_args()
    clear_tq_variables()
    hanging = differences.hanging_tests(options.release)
    listed = differences.listed_tests(options.release) - hanging
    arguments = [f"--numprocesses={options.processes}", "--dist=loadfile", *(f"--deselect={test}" for test in hanging)]
    with tempfile.TemporaryDirectory(prefix="tq-released-") as name:
        directory = Path(name)
        prepare(directory, options.release)
        failed = []
        for tests in [options.tests] if options.tests else selection.select(directory, quick=options.quick):
            failed += run_tests(directory, [*arguments, *tests])
        unlisted = confirm_failures(directory, differences.find_unlisted(failed, listed))
    if not options.tests and not options.quick:
        for test in differences.find_obsolete(failed, listed):
            print(f"listed in {differences.FILE.name}, but did not fail: {test}")
    if unlisted:
        advice = f"Fix the code, or explain the difference in {differences.FILE.relative_to(released.ROOT)}"
        sys.exit("\n  ".join([f"These tests of {options.release} fail against the current code. {advice}:", *unlisted]))
    print(f"The tests of {options.release} found no unlisted difference.")


if __name__ == "__main__":
    main()
