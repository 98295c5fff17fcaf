"""Run every example in the tutorial and the task guides against real processes. See ``pages.py``."""

import pytest

from tests.integration.cluster.pages import follow
from tests.integration.cluster.processes import ROOT, Sandbox


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "page",
    [
        "start/tutorial",
        "guides/tasks",
        "guides/retries",
        "guides/idempotency",
        "reference/tasks",
        "guides/schedules",
        "guides/limits",
        "reference/limits",
        "guides/workflows",
        "reference/workflows",
        "recipes/imports",
        "recipes/pipelines",
        "recipes/request-ids",
        "operations/encryption",
    ],
)
def test_examples_work(sandbox: Sandbox, page: str) -> None:
    follow(sandbox, ROOT / "docs" / f"{page}.md")
