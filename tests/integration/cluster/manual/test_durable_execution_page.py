"""Run the examples in docs/durable/ and compare their output with the pages."""

from pathlib import Path

import pytest

from tests.integration.cluster.pages import blocks, follow
from tests.integration.cluster.processes import ROOT, Sandbox

PAGES = [
    *sorted((ROOT / "docs" / "durable").glob("*.md")),
    ROOT / "docs" / "recipes" / "durable-patterns.md",
    ROOT / "docs" / "integrations" / "pydantic-ai.md",
]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("page", [page for page in PAGES if blocks(page)], ids=lambda page: page.stem)
def test_examples_print_the_documented_output(sandbox: Sandbox, page: Path) -> None:
    follow(sandbox, page)
