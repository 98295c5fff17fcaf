"""Periodic Tasks."""

from pathlib import Path

import pytest

from tests.integration.celery_guide.conftest import GuideApp


@pytest.mark.parametrize("scheduler", ["celery.beat:PersistentScheduler", "tq"])
def test_periodic_tasks(page: GuideApp, tmp_path: Path, scheduler: str) -> None:
    if scheduler == "tq" and not page.backend.is_tq:
        pytest.skip("this scheduler requires a tq broker")
    before = page.workers[0].log.read_text()
    beat = page.run("beat", "-l", "INFO", "--pidfile=", "-s", str(tmp_path / "schedule"), "-S", scheduler)
    for text in ("hello", "world", "own"):
        page.wait_for_log(f"says {text}", skip=len(before))
    beat.stop()
    if scheduler == "tq":
        with page.client() as client:
            assert {cron.expression for cron in client.crons()} >= {"@every 1000ms", "* * * * *", "30 7 * * 1"}
            for cron in client.crons():
                client.remove_cron(cron.name)


def test_beat_in_a_worker(page: GuideApp, tmp_path: Path) -> None:
    worker = page.start_worker("-c", "1", "-B", "-s", str(tmp_path / "schedule"))
    page.wait_for_log("Scheduler: Sending due task add every 1", worker)
    worker.stop()
