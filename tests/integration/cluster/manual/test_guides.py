"""Run the commands and examples in the operations and integration guides. See ``pages.py``."""

import re

import pytest

from tests.integration.cluster.pages import Reader, blocks, follow, matches
from tests.integration.cluster.processes import ROOT, Sandbox


@pytest.mark.timeout(300)
@pytest.mark.parametrize("page", ["start/production", "operations/monitoring", "operations/logging"])
def test_examples_work(sandbox: Sandbox, page: str) -> None:
    follow(sandbox, ROOT / "docs" / f"{page}.md")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("part", ["migration", "compatible API"])
def test_celery_examples_work(sandbox: Sandbox, part: str) -> None:
    page = blocks(ROOT / "docs" / "integrations" / "celery.md")
    key_command = [language for language, _text in page].index("sh")  # tests/integration/celery_guide uses this one.
    example = page[:key_command] if part == "migration" else page[key_command + 1 :]
    assert example
    reader = Reader(sandbox)
    for block in example:
        reader.read(block)
    reader.close()


def test_pages_use_distinct_task_ids() -> None:
    """A reader who follows several pages with one broker would otherwise get a conflict."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    ids = [id for page in pages for id in set(re.findall(r"--id ([0-9a-f-]{36})", page.read_text(encoding="utf-8")))]
    assert ids
    assert len(ids) == len(set(ids))


def test_matches_detects_unexpected_output() -> None:
    assert matches(["a", "b", "c"], ["...", "c"])
    assert matches(["c"], ["...", "c"])
    assert matches(["2031-01-02 dead (1)"], ["2026-... dead..."])
    assert not matches(["2031-01-02 completed (1)"], ["2026-... dead..."])
    assert matches(["a", "b", "c"], ["a", "...", "c"])
    assert matches(["a"], ["a"])
    assert not matches(["a", "b"], ["a"])
    assert not matches(["a", "x"], ["...", "c"])
    assert not matches([], ["a"])
