"""The table of rules refers only to rows and headings that exist."""

import fnmatch
import re

import pytest

from tests.repo.files import anchors
from tests.simulation.combination.circumstances import CIRCUMSTANCES
from tests.simulation.combination.operations import OPERATIONS
from tests.simulation.combination.rules import RULES
from tests.simulation.combination.stages import ROOT


@pytest.mark.parametrize("source", sorted({rule.source for rule in RULES}))
def test_rule_cites_a_heading_in_the_user_documentation(source):
    page, anchor = source.split("#")
    assert anchor in anchors(ROOT / "docs" / page)


def test_every_glob_matches_a_row():
    globs = {glob for rule in RULES for glob in re.split("[ |]", rule.when)}
    assert [glob for glob in globs if not fnmatch.filter([*OPERATIONS, *CIRCUMSTANCES], glob)] == []


def test_row_names_are_unique():
    assert not OPERATIONS.keys() & CIRCUMSTANCES.keys()
