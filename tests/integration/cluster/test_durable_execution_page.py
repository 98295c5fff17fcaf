"""Run the examples in docs/durable-execution.md and compare their output with the page."""

from __future__ import annotations

import pytest

from tests.integration.cluster.pages import follow
from tests.integration.cluster.processes import ROOT, Sandbox


@pytest.mark.timeout(300)
def test_examples_print_the_documented_output(sandbox: Sandbox) -> None:
    follow(sandbox, ROOT / "docs" / "durable-execution.md")
