"""Problems reach an embedded application's log and ``problems()``, whichever kind of worker runs its tasks."""

import logging
import shutil
import sqlite3
from contextlib import closing

import pytest

from tests.integration.cluster.embedded import dying_tasks
from tests.integration.cluster.embedded.queues import GUIDE_FILES, WAIT_S, run_script, until
from tests.support.outbox import begin_outbox
from tq import App, Snooze
from tq.app.embedded import problems as problem_watch
from tq.contrib.outbox import create_tables
from tq.devserver.processes import TQ_COMMAND

# For each way to die: whether the worker sees the death, and therefore warns about it immediately.
DEATHS = {
    "exception": True,
    "fatal": True,
    "timeout": True,
    "deadline-while-running": True,
    "unmet": True,
    "futile": True,
    "member": True,
    "deadline-while-pending": False,
    "deadline-while-suspended": False,
    "poison": False,
    "failed-promise": False,
}


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(problem_watch, "FIRST_CHECK_S", 0.3)
    monkeypatch.setattr(problem_watch, "CHECK_S", 0.3)


def list_warnings(caplog, logger):
    return [each.getMessage() for each in caplog.records if each.name == logger and each.levelno >= logging.WARNING]


@pytest.mark.parametrize("kind", ["embedded", pytest.param("separate", marks=pytest.mark.release)])
def test_every_death_is_reported(sandbox, tmp_path, monkeypatch, caplog, kind):
    monkeypatch.setenv("TQ_LEASES__CRASHES_MAX", "1")
    app, address = dying_tasks.app, f"embedded:{tmp_path}/queue"
    arguments = ["worker", dying_tasks.__name__, "--brokers", address, "--concurrency", "12", "--log-level", "warning"]
    worker = sandbox.process("worker", [*TQ_COMMAND, *arguments])

    def find_reported(lines, template):
        return {name for name in DEATHS if any(template.format(name) in line.replace("'", "") for line in lines)}

    def list_workers_deaths():
        lines = list_warnings(caplog, "tq.worker") if kind == "embedded" else worker.tail(1000).splitlines()
        return [f"{line} " for line in lines if "state=dead" in line.replace("'", "")]

    queue = app.embedded(tmp_path / "queue", concurrency=12 if kind == "embedded" else 0).start()
    try:
        if kind == "separate":
            worker.start()
        until(app.client.workers)
        dying_tasks.submit_all()
        until(lambda: find_reported(list_warnings(caplog, "tq.problems"), "--type {} ") == set(DEATHS))
        immediate = {name for name, is_seen in DEATHS.items() if is_seen}
        until(lambda: find_reported(list_workers_deaths(), "type={} ") >= immediate)
        problems = [problem for problem in queue.problems() if problem.code == "dead"]
        assert find_reported([problem.command for problem in problems], "--type {} ") == set(DEATHS)
        assert all(address in line for line in list_warnings(caplog, "tq.problems") if "`tq " in line)
        if kind == "separate":
            worker.stop()
    finally:
        queue.stop()


def test_full_disk_and_stalled_outbox_are_problems_but_the_process_is_healthy(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("TQ_LIMITS__DISK_FREE_MIN_BYTES", str(shutil.disk_usage(tmp_path).total))
    app, url = App(), f"sqlite:///{tmp_path}/shop.db"
    ping = app.task(name="ping")(lambda: None)
    create_tables(url)
    queue = app.embedded(tmp_path / "queue", outbox=url)
    with queue, closing(sqlite3.connect(tmp_path / "shop.db", timeout=WAIT_S)) as database:
        until(lambda: list_warnings(caplog, "tq.problems"))
        with database, begin_outbox(database):
            ping.submit()
            database.execute("UPDATE tq_outbox SET created_ms = created_ms - 120000")
        until(lambda: {problem.code for problem in queue.problems()} == {"disk", "outbox_stalled"})
        assert queue.health_problem() is None
    assert len(list_warnings(caplog, "tq.problems")) == 1


def test_only_one_user_of_a_queue_logs_and_another_takes_over(tmp_path, caplog):
    first, second = App().embedded(tmp_path, concurrency=0), App().embedded(tmp_path, concurrency=0)
    app = App()
    with app.embedded(tmp_path, concurrency=0):
        try:
            first.start()
            app.client.submit("stranded", b"")
            until(lambda: list_warnings(caplog, "tq.problems"))
            second.start()
            app.client.submit("late", b"", deadline=0.01)
            until(lambda: len(list_warnings(caplog, "tq.problems")) == 2)
            first.stop()
            until(lambda: len(list_warnings(caplog, "tq.problems")) == 4)
        finally:
            first.stop()
            second.stop()
    assert len(list_warnings(caplog, "tq.problems")) == 4


def test_quoted_error_is_escaped_and_masked(tmp_path, caplog):
    app = App()
    provider = app.limit("provider", rate="100/s")

    @app.task(limits=[provider])
    def call() -> None:
        raise Snooze(0.01, pause=provider) from OSError("\x1b[2J tq://hunter2@host\n2027-01-01 forged")

    with app.embedded(tmp_path / "queue"):
        call.submit()
        until(lambda: list_warnings(caplog, "tq.problems"))
    line = list_warnings(caplog, "tq.problems")[0]
    assert [part for part in ("\x1b", "[2J", "hunter2", "\n2027") if part in line] == ["[2J"]


STATUS_CHECK = """
import status, tasks
get = lambda: status.web.test_client().get("/queue-status")
assert (get().status_code, get().json) == (200, [])
tasks.app.client.submit("stranded", b"")
assert (get().status_code, "stranded" in get().text) == (503, True)
"""


@pytest.mark.release
def test_guides_status_route_reports_a_problem(tmp_path, monkeypatch):
    monkeypatch.setenv("DATA_DIR", str(tmp_path))
    for name in ("tasks.py", "web.py", "status.py"):
        (tmp_path / name).write_text(GUIDE_FILES[name])
    done = run_script(tmp_path, STATUS_CHECK)
    assert done.returncode == 0, done.stderr


LATE_LOGGING = """
import logging.config, threading
from tq import App
from tq.app.embedded import problems as problem_watch

problem_watch.FIRST_CHECK_S = problem_watch.CHECK_S = 0.3
app, loggers, has_problem = App(), set(), threading.Event()
app.task(name="known")(lambda: None)
queue = app.embedded("queue")

class Recorder(logging.Handler):
    def emit(self, record):
        loggers.add(record.name)
        if record.name == "tq.problems":
            has_problem.set()

logging.config.dictConfig({"version": 1, "handlers": {"all": {"()": Recorder}}, "root": {"handlers": ["all"]}})
queue.start()
app.client.submit("stranded", b"")
has_problem.wait()
print(*sorted(loggers))
"""


@pytest.mark.release
def test_later_dict_config_does_not_disable_the_loggers(tmp_path):
    done = run_script(tmp_path, LATE_LOGGING)  # Creating the queue logs a warning.
    assert {"tq.embedded", "tq.problems"} <= set(done.stdout.split()), done.stderr
