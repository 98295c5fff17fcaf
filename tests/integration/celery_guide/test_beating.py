"""Whatever is wrong with one entry, the others run."""

from __future__ import annotations

import datetime
from pathlib import Path

import pytest

from tests.integration.celery_guide.conftest import GuideApp
from tests.integration.cluster.processes import eventually

pytestmark = pytest.mark.short
WORKER = None


def test_one_bad_entry_keeps_none_from_running(page: GuideApp, tmp_path: Path) -> None:
    where = {"GUIDE_FOLDER": str(tmp_path)}
    worker = page.start_worker("-c", "1", "-Q", "beating", environ=where)
    own = ("-S", "tq") if page.backend.is_tq else ("-s", str(tmp_path / "schedule"))
    beat = page.run("beat", "-l", "INFO", "--pidfile=", *own, environ=where)
    for name in ("good", "brief"):
        eventually(f"{name} runs twice", lambda file=tmp_path / name: runs(file) > 1, beat)  # type: ignore[misc]
    expires, origin = (tmp_path / "good").read_text().split("\n")[0].rsplit(" ", 1)
    left = datetime.datetime.fromisoformat(expires) - datetime.datetime.now(datetime.UTC)
    assert 0 < left.total_seconds() <= 60
    assert "@" in origin
    assert not (tmp_path / "never").exists()
    assert not (tmp_path / "all").exists(), "it is not time for it"
    if page.backend.is_tq:
        page.wait_for_log("invalid schedule entry e-no-time", beat)
        page.wait_for_log("django_celery_beat.schedulers:DatabaseScheduler will not run", beat)
        page.wait_for_log("cluster runs 2 schedule entries, and this beat process runs 3", beat)
    worker.kill_group()


def runs(file: Path) -> int:
    return len(file.read_text().splitlines()) if file.exists() else 0
