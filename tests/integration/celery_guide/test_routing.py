"""Routing Tasks."""

import pytest

from tests.integration.celery_guide.conftest import GuideApp

TIMEOUT_S = 30


@pytest.mark.short
@pytest.mark.parametrize(
    ("task", "key"),
    [
        ("plain", "task.#"),
        ("feed.import", "feed.import"),
        ("video.compress", "video.compress"),
        ("photo.resize", "media.photo"),
    ],
)
def test_routes(page: GuideApp, task: str, key: str) -> None:
    """Route by the default exchange, a pattern, a router function, and an exchange without a queue."""
    assert page.app.tasks[task].delay().get(timeout=TIMEOUT_S) == key


def test_queue_and_routing_key_as_call_options(page: GuideApp) -> None:
    sent = page.app.tasks["plain"].apply_async(queue="feed_tasks", routing_key="feed.other")
    assert sent.get(timeout=TIMEOUT_S) == "feed.other"


@pytest.mark.short
def test_a_broadcast_reaches_each_worker(page: GuideApp) -> None:
    if not page.backend.is_tq:
        pytest.skip("the publisher must declare the exchange on Redis, and the guide's example does not")
    second = page.start_worker("-c", "1")
    page.reload_cache.delay(7)
    page.wait_for_log(f"cache 7 reloaded by w0@{page.backend.name}")
    page.wait_for_log(f"cache 7 reloaded by w1@{page.backend.name}", second)
