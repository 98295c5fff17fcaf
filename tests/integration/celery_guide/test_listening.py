"""Signals."""

from typing import Any

import pytest
from celery import signals

from tests.integration.celery_guide.conftest import GuideApp

TIMEOUT_S = 30


def test_each_signal_is_sent(page: GuideApp) -> None:
    worker = page.workers[0]
    assert page.add.delay(1, 1, again=True).get(timeout=TIMEOUT_S) == 2
    with pytest.raises(ValueError, match="no"):
        page.fail.delay().get(timeout=TIMEOUT_S)
    page.add.apply_async((1, 1), expires=-1)
    for name in page.TASK_SIGNALS:
        page.wait_for_log(f"signal {name}\n", worker)
    worker.stop(TIMEOUT_S)
    for name in page.WORKER_SIGNALS:
        assert f"signal {name}\n" in worker.log.read_text()
    page.workers.clear()


@pytest.mark.short
def test_worker_direct_queue(page: GuideApp) -> None:
    page.start_worker("-c", "1")
    assert page.add.apply_async((1, 1), queue=f"w0@{page.backend.name}.dq").get(timeout=TIMEOUT_S) == 2


def test_publish_signals(page: GuideApp) -> None:
    published: list[Any] = []

    def before(headers: dict[str, Any], **kwargs: Any) -> None:
        headers["tenant"] = "acme"

    def after(sender: str, headers: dict[str, Any], **kwargs: Any) -> None:
        published.append((sender, headers["id"], headers["tenant"]))

    signals.before_task_publish.connect(before, sender=page.add.name)
    signals.after_task_publish.connect(after, sender=page.add.name)
    try:
        sent = page.add.delay(1, 1)
    finally:
        signals.before_task_publish.disconnect(before, sender=page.add.name)
        signals.after_task_publish.disconnect(after, sender=page.add.name)
    assert published == [(page.add.name, sent.id, "acme")]
