"""Extensions and Bootsteps."""

from __future__ import annotations

import pytest

from tests.integration.celery_guide.conftest import Page

WORKER = ("-c", "1", "--enable-my-option")


@pytest.mark.short
def test_consumers_and_steps_of_ones_own(page: Page) -> None:
    page.logged("my option is True")
    page.logged("the timer works")
    page.send("world!", page.custom)
    page.logged("Received message: {'hello': 'world!'}")
    page.send("world!", page.raw)
    page.logged("Received raw: {'hello': 'world!'}")
    assert page.add.delay(1, 1).get(timeout=30) == 2
