"""The pages for users are followed to the letter: each command is run, each example works. See ``pages.py``."""

from __future__ import annotations

import re

import pytest

from tests.integration.cluster.pages import follow, matches
from tests.integration.cluster.processes import ROOT, Sandbox


@pytest.mark.timeout(300)
@pytest.mark.parametrize("page", ["monitoring", "logging", "celery", "outbox"])
def test_the_page_can_be_followed(ground: Sandbox, page: str) -> None:
    follow(ground, ROOT / "docs" / f"{page}.md")


def test_no_two_pages_submit_under_one_id() -> None:
    """Who reads on with the same broker would meet a conflict."""
    pages = [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]
    ids = [id for page in pages for id in set(re.findall(r"--id ([0-9a-f-]{36})", page.read_text(encoding="utf-8")))]
    assert ids
    assert len(ids) == len(set(ids))


def test_other_output_than_the_page_s_is_seen() -> None:
    assert matches(["a", "b", "c"], ["...", "c"])
    assert matches(["c"], ["...", "c"])
    assert matches(["2031-01-02 dead (1)"], ["2026-... dead..."])
    assert not matches(["2031-01-02 completed (1)"], ["2026-... dead..."])
    assert matches(["a", "b", "c"], ["a", "...", "c"])
    assert matches(["a"], ["a"])
    assert not matches(["a", "b"], ["a"])
    assert not matches(["a", "x"], ["...", "c"])
    assert not matches([], ["a"])
