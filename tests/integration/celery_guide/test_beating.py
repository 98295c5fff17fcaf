"""An invalid beat entry does not prevent the other entries from running."""

import datetime
from pathlib import Path

import pytest

from tests.integration.celery_guide.conftest import GuideApp
from tests.integration.cluster.processes import eventually

pytestmark = pytest.mark.short
WORKER = None


def test_invalid_entry_does_not_block_others(page: GuideApp, tmp_path: Path) -> None:
    environ = {"GUIDE_FOLDER": str(tmp_path)}
    worker = page.start_worker("-c", "1", "-Q", "beating", environ=environ)
    scheduler_options = ("-S", "tq") if page.backend.is_tq else ("-s", str(tmp_path / "schedule"))
    beat = page.run("beat", "-l", "INFO", "--pidfile=", *scheduler_options, environ=environ)
    for name in ("good", "brief"):
        eventually(f"{name} runs twice", lambda file=tmp_path / name: count_runs(file) > 1, beat)  # type: ignore[misc]
    expires, origin = (tmp_path / "good").read_text().split("\n")[0].rsplit(" ", 1)
    remaining = datetime.datetime.fromisoformat(expires) - datetime.datetime.now(datetime.UTC)
    assert 0 < remaining.total_seconds() <= 60
    assert "@" in origin
    assert not (tmp_path / "never").exists()
    assert not (tmp_path / "all").exists(), "the entry is not due yet"
    if page.backend.is_tq:
        page.wait_for_log("invalid schedule entry e-no-time", beat)
        page.wait_for_log("django_celery_beat.schedulers:DatabaseScheduler will not run", beat)
        page.wait_for_log("cluster runs 2 schedule entries, and this beat process runs 3", beat)
    beat.kill_group()
    worker.kill_group()


def count_runs(file: Path) -> int:
    return len(file.read_text().splitlines()) if file.exists() else 0
