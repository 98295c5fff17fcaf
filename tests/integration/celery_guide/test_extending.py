"""Extensions and Bootsteps."""

import pytest

from tests.integration.celery_guide.conftest import GuideApp

WORKER = ("-c", "1", "--enable-my-option")


@pytest.mark.short
def test_custom_consumers_and_bootsteps(page: GuideApp) -> None:
    page.wait_for_log("my option is True")
    page.wait_for_log("the timer works")
    page.send("world!", page.custom)
    page.wait_for_log("Received message: {'hello': 'world!'}")
    page.send("world!", page.raw)
    page.wait_for_log("Received raw: {'hello': 'world!'}")
    assert page.add.delay(1, 1).get(timeout=30) == 2
