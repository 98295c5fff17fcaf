"""The check that the examples in the manual of 0.15.0 still work. ``make test-old-manual`` runs it."""

import re
import subprocess

import attrs
import pytest

from tests.repo.files import CHANGELOG, ROOT, anchors
from tests.tools.old_manual.__main__ import COMMIT, check, checkout
from tests.tools.old_manual.broken_examples import BROKEN_EXAMPLES, BrokenExample
from tests.tools.old_manual.example_tests import EXAMPLE_TESTS

TEST = "tests/unit/testing/test_limits_guide.py::test_order_key_blocks_only_its_own_account"
HARMLESS_EDIT = BrokenExample("entry", "docs/guides/limits.md", "App()", "App(middleware=[])", TEST)


def test_each_broken_example_has_an_entry_in_the_changelog():
    assert {example.entry for example in BROKEN_EXAMPLES} <= anchors(CHANGELOG)


def test_listed_tests_exist():
    for test in EXAMPLE_TESTS:
        path, _, function = test.partition("::")
        assert re.search(rf"def {function or r'test_.*'}\(", (ROOT / path).read_text("utf-8")), test


def test_checkout_has_the_old_manual():
    with checkout([]) as directory:
        for path in ("README.md", "docs/releases/changelog.md", "docs/examples/shop/shop/tasks.py"):
            assert (directory / path).read_bytes() == subprocess.check_output(
                ["git", "show", f"{COMMIT}:{path}"], cwd=ROOT
            )


def test_failing_example_is_reported():
    assert "no longer works" in check([TEST], [attrs.evolve(HARMLESS_EDIT, new="App(no_such_option=1)")])


def test_upgrade_step_that_is_no_longer_needed_is_reported():
    assert "does not need the upgrade step" in check([TEST], [HARMLESS_EDIT])


def test_upgrade_step_that_changes_nothing_is_rejected():
    with pytest.raises(ValueError, match="no such text"):
        check([TEST], [attrs.evolve(HARMLESS_EDIT, old="no such text")])
