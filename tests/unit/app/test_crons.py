"""``@app.cron``: declaring schedules, running them, and changing them across deployments."""

from datetime import UTC, datetime
from typing import Any

import pytest

from tq import App, Debounce, Retry, current
from tq.errors import ConfigError, InvalidRequest, WaitTimeout
from tq.testing import cluster, inline, memory_broker

START = datetime(2024, 10, 26, 12, tzinfo=UTC)


def at(*moment: int) -> float:
    return datetime(*moment, tzinfo=UTC).timestamp()  # type: ignore[arg-type, misc]


def test_scheduled_task_runs_on_time() -> None:
    app = App()
    ran = []

    @app.cron("30 2 * * *", tz="Europe/Berlin")
    @app.task(queue="night")
    def clean(days: int = 7) -> None:
        ran.append((days, current().scheduled_at))

    @app.cron("@every 1d", name="clean-more", kwargs={"days": 30}, start=START)
    @app.cron("@hourly", end=START)
    @app.task
    async def other(days: int = 0) -> None:
        ran.append((days, current().scheduled_at))

    with memory_broker(start=START) as broker:
        broker.run(app)
        broker.advance(86_400)
        assert ran == [(7, at(2024, 10, 27, 0, 30)), (30, at(2024, 10, 27, 12))]
        schedule = broker.client.get_cron(clean.name)
        assert (schedule.by, schedule.by_hand, schedule.queue, schedule.last_state) == (
            "worker-1",
            False,
            "night",
            "completed",
        )


def test_unscheduled_task_has_no_scheduled_time() -> None:
    app = App()

    @app.task
    def when() -> float | None:
        return current().scheduled_at

    with memory_broker() as broker:
        broker.run(app)
        assert when.submit().result() is None
        assert when.options(headers={"tq-scheduled-at": "soon"}).submit().result() is None


def version(expression: str) -> App:
    app = App()

    @app.cron(expression, name="report")
    @app.task(name="report")
    def report() -> None: ...

    return app


def test_deployment_and_rollback_both_update_the_schedule() -> None:
    with memory_broker() as broker:

        def in_force() -> str:
            broker.advance(1)
            return broker.client.get_cron("report").expression

        old = [broker.worker(version("0 3 * * *")) for _ in range(2)]
        assert in_force() == "0 3 * * *"
        new = broker.worker(version("0 4 * * *"))
        assert in_force() == "0 4 * * *"
        old.pop().stop()
        old.append(broker.worker(version("0 3 * * *")))
        assert in_force() == "0 4 * * *"
        for worker in old:
            worker.stop()
        again = broker.worker(version("0 3 * * *"))
        assert in_force() == "0 3 * * *"
        new.stop()
        again.stop()
        assert in_force() == "0 3 * * *"


@pytest.mark.slow
def test_schedules_survive_leader_crashes() -> None:
    app = App()
    ran: list[float | None] = []

    @app.cron("@every 5s")
    @app.task
    def beat() -> None:
        ran.append(current().scheduled_at)

    with cluster(3, start=START) as nodes:
        nodes.run(app)
        for _ in range(2):
            nodes.advance(8)
            dead = nodes.kill("leader")
            nodes.advance(4)
            nodes.restart(dead)
        nodes.advance(5)
    times = [time for time in ran if time is not None]
    assert times == [START.timestamp() + 5 * n for n in range(1, len(times) + 1)]
    assert len(times) >= 5


@pytest.mark.parametrize(
    ("expression", "options", "expected_text"),
    [
        ("0 25 * * *", {}, "schedule nightly: .*'25' .* hour"),
        ("@daily", {"tz": "Berlin"}, "IANA time zone"),
        ("@daily", {"kwargs": {"day": 1}}, "day"),
        ("@daily", {"overlap": "maybe"}, "overlap"),
    ],
)
def test_invalid_schedule_is_rejected_at_declaration(
    expression: str, options: dict[str, Any], expected_text: str
) -> None:
    app = App()

    @app.task
    def clean(days: int = 7) -> None: ...

    with pytest.raises(ConfigError, match=expected_text):
        app.cron(expression, name="nightly", **options)(clean)
    assert app.crons == []


@pytest.mark.parametrize(
    ("expression", "options", "expected_text"),
    [
        ("*/90 * * * *", {}, '"@every 90m"'),
        ("0 8 */100,1-7 * 1", {}, "MON#1"),
        ("@daily", {"start": START, "end": START.timestamp() - 1}, "before it starts"),
        ("@yearly", {"start": START, "end": START.timestamp() + 60}, "no run"),
        ("@daily", {"misfire": "skip", "grace": 0}, "grace is 0: .*misfire"),
    ],
)
def test_misleading_schedule_is_rejected(expression: str, options: dict[str, Any], expected_text: str) -> None:
    app = App()

    @app.task
    def clean() -> None: ...

    with pytest.raises(ConfigError, match=f"schedule nightly: .*{expected_text}"):
        app.cron(expression, name="nightly", **options)(clean)
    assert not app.crons
    with memory_broker(start=START) as broker, pytest.raises(InvalidRequest, match=expected_text):
        broker.client.set_cron("by-hand", expression, "clean", **options)


def test_schedule_needs_a_unique_name_and_a_task() -> None:
    app = App()

    @app.task(name="clean")
    def clean() -> None: ...

    app.cron("@daily")(clean)
    with pytest.raises(ConfigError, match=r"two schedules .*'clean'"):
        app.cron("@hourly")(clean)
    with pytest.raises(ConfigError, match=r"Add `@app.task`"):
        app.cron("@hourly")(len)  # type: ignore[type-var]
    with pytest.raises(TypeError, match="Did you mean 'tz'"):
        app.cron("@hourly", tzz="UTC")  # type: ignore[call-arg]
    (spec,) = app.crons
    assert (spec.name, spec.expression, spec.task.type) == ("clean", "@daily", "clean")


def test_missing_argument_is_rejected_at_declaration() -> None:
    app = App()

    @app.task
    def fetch(url: str) -> None: ...

    with pytest.raises(ConfigError, match="url"):
        app.cron("@daily")(fetch)
    app.cron("@daily", args=["https://example.org"])(fetch)
    assert b"example.org" in app.crons[0].task.payload


def test_hopeless_wait_times_out_despite_schedules() -> None:
    app = App()

    @app.cron("@hourly")
    @app.task
    def clean() -> None: ...

    with memory_broker() as broker:
        broker.run(app)
        broker.advance(1)
        nobody_runs_it = broker.client.submit("unknown", queue="elsewhere")
        with pytest.raises(WaitTimeout):
            broker.client.wait(nobody_runs_it.id)


def test_inline_runs_schedules_as_time_advances() -> None:
    app, ran = App(), []

    @app.cron("@every 1h")
    @app.task
    def clean() -> None:
        ran.append(current().scheduled_at)

    with inline(app) as time:
        clean.options(delay=2 * 3600).submit()
        assert len(ran) == 3
        time.advance(3600)
        assert len(ran) == 4


@pytest.mark.parametrize("end", ["deadline", "expires_in"])
@pytest.mark.parametrize("wait", [{"delay": 60}, {"unique": Debounce("k", 90, at_most=60)}])
def test_task_that_can_never_start_cannot_be_scheduled(end: str, wait: dict[str, Any]) -> None:
    app = App()

    @app.task
    def clean() -> None: ...

    app.cron("@daily")(clean.options(**{end: 61}, **wait))  # type: ignore[arg-type]
    assert len(app.crons) == 1
    with memory_broker() as broker, pytest.raises(InvalidRequest, match=f"{end} is 60: must be longer than"):
        broker.client.set_cron("a", "@daily", "clean", **{end: 60}, **wait)


@pytest.mark.parametrize(
    "options",
    [
        {"delay": 60, "deadline": 5},
        {"timeout": 60, "deadline": 5},
        {"retry": Retry(backoff_base=60, cap=5)},
        {"unique": Debounce("k", 60, at_most=5)},
    ],
)
def test_schedule_with_conflicting_options_is_rejected(options: Any) -> None:
    with memory_broker() as broker, pytest.raises(InvalidRequest, match="longer than"):
        broker.client.set_cron("a", "@daily", "clean", **options)


def test_schedule_accepted_by_an_older_version_runs_and_reports_its_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    with memory_broker() as broker:
        with monkeypatch.context() as older:
            older.setattr("tq.model.cron.describe_mistake", lambda *_: None)
            broker.client.set_cron("a", "*/90 * * * *", "clean", overlap="allow")
        broker.advance(3 * 3600)
        schedule = broker.client.get_cron("a")
        assert schedule.runs == 3
        assert "@every 90m" in (schedule.fault or "")


@pytest.mark.parametrize(("count", "argument_bytes"), [(1_001, 1), (5_000, 1), (220, 60_000)])
@pytest.mark.slow
def test_worker_rejects_more_schedules_than_it_can_declare(count: int, argument_bytes: int) -> None:
    app = App()

    @app.task
    def report(tenant: str) -> str:
        return tenant

    for number in range(count):
        app.cron("@daily", name=f"report-{number}", args=["x" * argument_bytes])(report)
    with memory_broker() as broker, pytest.raises(ConfigError, match="set_cron"):
        broker.run(app)


@pytest.mark.slow
def test_worker_declares_the_maximum_number_of_schedules() -> None:
    app = App()
    report = app.task(name="report")(lambda: None)
    for number in range(1_000):
        app.cron("@daily", name=f"report-{number}", tz="Europe/Berlin", start=START, overlap="queue", jitter=5)(report)
    with memory_broker() as broker:
        broker.run(app)
        broker.advance(1)
        assert len(broker.client.crons()) == 1_000
