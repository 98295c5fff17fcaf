"""Daemonization."""

from pathlib import Path

from tests.integration.celery_guide.conftest import GuideApp

WORKER = None


def test_multi(page: GuideApp, tmp_path: Path) -> None:
    """Use ``celery multi`` as Celery's systemd units and init scripts do."""
    file_options = [f"--pidfile={tmp_path}/%n.pid", f"--logfile={tmp_path}/%n%I.log"]
    environ = {"C_FORCE_ROOT": "1"}
    app = ["-A", page.program.__name__, "-l", "INFO", "-c", "1"]
    pids = []
    for command in ("start", "restart"):
        run = page.run("multi", command, "w1", *app, *file_options, environ=environ)
        assert run.wait(60) == 0, run.tail()
        pids.append(page.pid.delay().get(timeout=60))
        assert str(pids[-1]) == (tmp_path / "w1.pid").read_text().strip()
    assert pids[0] != pids[1]
    stop = page.run("multi", "stopwait", "w1", *file_options, environ=environ)
    assert stop.wait(60) == 0, stop.tail()
    assert not (tmp_path / "w1.pid").exists()
