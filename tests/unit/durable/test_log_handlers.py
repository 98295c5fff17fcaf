"""A log handler may submit a task for one of tq's own lines, although a replay does not log that line again."""

import json
import logging
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from tq import App, sleep
from tq.attempt.logger import get_log
from tq.testing import assert_replays, memory_broker, warning_log
from tq.util import submission_log
from tq.util.warn_once import OnceLogger


@pytest.fixture
def app(monkeypatch):
    app = App()
    app.alerts = []
    alert = app.task(name="alert")(lambda text: app.alerts.append(text))

    class Alerting(logging.Handler):
        def emit(self, record):
            alert.submit(record.getMessage())

    for name in ("tq.app", "tq.worker", "shop"):
        monkeypatch.setattr(logging.getLogger(name), "handlers", [Alerting()])
    return app


def run(app, log, between_runs=lambda: None):
    """Run a task that calls `log` on its first run and on its replay, and return its state."""
    runs = []

    @app.durable_task(name="job")
    def job() -> None:
        runs.append(1)
        log(len(runs) == 1)
        sleep(3_600)

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(60)
        between_runs()
        broker.advance(3_700)
        assert len(runs) > 1
        return handle.status().state


LINES = {
    "once": lambda: OnceLogger().warn("subject", "text"),
    "submission": lambda: submission_log.get_submission_logger("tq.app").error("text"),
    "worker": lambda: get_log().warning("text"),
    "worker through structlog": lambda: get_log().error("text"),
}


@pytest.mark.parametrize("is_in_first_run", [True, False])
@pytest.mark.parametrize("line", LINES)
def test_a_line_of_only_one_run_does_not_pause_the_task(app, monkeypatch, line, is_in_first_run):
    if "structlog" in line:
        monkeypatch.setattr(warning_log, "structlog", SimpleNamespace(get_logger=logging.getLogger))
    assert run(app, lambda is_first: is_first == is_in_first_run and LINES[line]()) == "completed"
    assert len(app.alerts) == 1


def test_the_record_that_an_earlier_release_made_for_a_line_is_matched(app, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(submission_log, "unrecorded_logging", nullcontext)
        assert run(app, lambda _: LINES["once"](), earlier_release.undo) == "completed"


@pytest.mark.parametrize(
    "get_logger", [lambda: logging.getLogger("shop"), lambda: submission_log.get_recorded_logger("tq.app")]
)
def test_a_line_of_every_run_is_submitted_once(app, get_logger):
    assert run(app, lambda _: get_logger().warning("text")) == "completed"
    assert app.alerts == ["text"]


def test_a_dry_run_submits_nothing_for_a_line(app, tmp_path):
    @app.durable_task(name="job")
    def job() -> None:
        LINES["once"]()
        sleep(3_600)

    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(60)
        (path := tmp_path / "history.json").write_text(json.dumps(broker.client.export_history(handle.id)))
    assert_replays(app, path)
    assert app.alerts == ["text"]


def test_a_record_names_the_code_that_logged_it(caplog):
    submission_log.get_submission_logger("tq.app").warning("text")
    assert caplog.records[0].pathname == __file__
