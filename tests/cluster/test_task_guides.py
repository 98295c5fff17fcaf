"""Run every example in the tutorial and the task guides against real processes. See ``pages.py``."""

from __future__ import annotations

import pytest

from tests.cluster.pages import Reader, blocks, follow
from tests.cluster.processes import ROOT, Ground


@pytest.mark.timeout(300)
@pytest.mark.parametrize("page", ["tutorial", "howto"])
def test_the_examples_work(ground: Ground, page: str) -> None:
    follow(ground, ROOT / "docs" / f"{page}.md")


@pytest.mark.timeout(300)
def test_the_examples_work_with_a_running_broker(ground: Ground) -> None:
    broker = ground.broker()
    broker.start_ready()
    reader = Reader(ground)
    reader.environ["TQ_BROKERS"] = broker.address
    for block in blocks(ROOT / "docs" / "python.md"):
        reader.read(block)
    reader.close()
