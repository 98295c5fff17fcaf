"""Which errors are reported to Sentry. ``tests/integration/cluster/telemetry/test_sentry.py`` tests their delivery."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import sentry_sdk
import sqlalchemy
import trio
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sentry_sdk.transport import Transport

from tq import limits, sleep, step
from tq.app.app import App
from tq.client.specs import Retry
from tq.contrib.sentry import IS_SDK_2, SentryClient, SentryWorker
from tq.errors import TaskFailed
from tq.testing import memory_broker
from tq.verdicts import Fatal, Snooze
from tq.worker.context import Context, current
from tq.worker.middleware import Middleware


@pytest.fixture
def reported() -> Iterator[list[str]]:
    """Collect the error type and the attempt of each event, instead of sending it."""
    collected: list[str] = []

    def take(event: Any, _hint: Any) -> None:
        collected.append(f"{event['exception']['values'][-1]['type']} {event['tags']['task_attempt']}")

    sentry_sdk.init("http://key@127.0.0.1:1/1", before_send=take, send_client_reports=False, default_integrations=False)
    yield collected
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@pytest.mark.parametrize(
    ("retried", "expected"),
    [
        (False, ["ValueError 3", "Fatal 1", "KeyError 1"]),
        (True, [*(f"ValueError {n}" for n in (1, 2, 3)), "Fatal 1", "KeyError 1"]),
    ],
)
def test_retried_errors_are_reported_only_on_request(retried: bool, expected: list[str], reported: list[str]) -> None:
    app = App(worker_middleware=[SentryWorker(retried=retried)])
    snoozes: list[int] = []

    @app.task(retry=Retry(max_attempts=3, backoff_base=0), retry_on=(ValueError,))
    def fail(how: str) -> None:
        if how == "snooze" and not snoozes:
            snoozes.append(current().attempt)
            raise Snooze(0)
        errors = {"again": ValueError(), "fatal": Fatal("no"), "other": KeyError()}
        if how in errors:
            raise errors[how]

    with memory_broker() as broker, app.use(broker.new_client()):
        broker.worker(app)
        fail.submit("snooze").result(timeout=10)
        for how in ("again", "fatal", "other"):
            with pytest.raises(TaskFailed):
                fail.submit(how).result(timeout=10)
    assert (reported, snoozes) == (expected, [1])


Events = list[dict[str, Any]]
Init = Callable[..., Events]
ONCE = Retry(max_attempts=1)
TWICE = Retry(max_attempts=2, backoff_base=0)


@pytest.fixture
def init() -> Iterator[Init]:
    """Initialize Sentry with the given options, and return the list that receives its events."""

    def start(**options: Any) -> Events:
        events: Events = []

        class Collect(Transport):
            def capture_envelope(self, envelope: Any) -> None:
                events.extend(filter(None, [envelope.get_event()]))

        sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Collect, default_integrations=False, **options)
        return events

    yield start
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def summary(events: Events) -> list[tuple[str, int]]:
    return [(event["exception"]["values"][-1]["type"], int(event["tags"]["task_attempt"])) for event in events]


def run_to_failure(app: App, task: Any, *args: Any) -> None:
    with memory_broker() as broker, app.use(broker.new_client()):
        worker = broker.worker(app)
        with pytest.raises(TaskFailed):
            task.submit(*args).result(timeout=3600)
        worker.stop()


@pytest.mark.parametrize("has_variables", [False, True])
def test_privacy_options_apply_to_task_arguments(init: Init, has_variables: bool) -> None:
    if IS_SDK_2:
        events = init(include_local_variables=has_variables)
    else:
        events = init(data_collection={"stack_frame_variables": has_variables})
    app = App(worker_middleware=[SentryWorker()])

    @app.task(retry=ONCE)
    def log_in(user: str, password: str) -> None:
        raise ValueError

    run_to_failure(app, log_in, "ada".upper(), "hunter".upper())
    assert summary(events) == [("ValueError", 1)]
    assert ("ada".upper() in json.dumps(events)) == has_variables  # upper() keeps the source lines from matching
    frames = events[0]["exception"]["values"][-1]["stacktrace"]["frames"]
    assert not [frame for frame in frames if frame["module"].startswith("tq.") and "vars" in frame]


def test_an_argument_that_sentry_scrubs_by_name_appears_nowhere(init: Init) -> None:
    # Version 2 scrubs by default. Version 3 does so only in denylist mode, also for a plain `capture_exception`.
    events = init() if IS_SDK_2 else init(data_collection={"stack_frame_variables": {"mode": "denylist"}})
    app = App(worker_middleware=[SentryWorker()])

    @app.task(retry=ONCE)
    def log_in(user: str, password: str) -> None:
        raise ValueError

    run_to_failure(app, log_in, "ada".upper(), "hunter".upper())
    assert "ada".upper() in json.dumps(events)
    assert "hunter".upper() not in json.dumps(events)


def test_a_task_starts_without_the_scope_of_earlier_tasks(init: Init) -> None:
    events = init()
    app = App(worker_middleware=[SentryWorker()])

    @app.task(retry=ONCE)
    def fail(user: str) -> None:
        sentry_sdk.set_tag(user, "yes")
        sentry_sdk.add_breadcrumb(message=user)
        raise ValueError

    with memory_broker() as broker, app.use(broker.new_client()):
        broker.worker(app)
        for user in ("ada", "bob"):
            with pytest.raises(TaskFailed):
                fail.options(headers={"sentry-trace": "invalid", "baggage": "=,sentry-;"}).submit(user).result(10)
    assert "ada" not in events[1]["tags"]
    assert [crumb["message"] for crumb in events[1]["breadcrumbs"]["values"]] == ["bob"]


def test_an_error_that_cannot_be_printed_is_reported_and_stays_the_tasks_error(init: Init) -> None:
    class Unprintable(Exception):
        def __str__(self) -> str:
            raise KeyError

    events = init()
    app = App(worker_middleware=[SentryWorker()])

    @app.task(retry=ONCE)
    def fail() -> None:
        raise Unprintable

    with memory_broker() as broker, app.use(broker.new_client()):
        broker.worker(app)
        with pytest.raises(TaskFailed, match="Unprintable"):
            fail.submit().result(timeout=10)
    assert len(events) == 1


@pytest.mark.parametrize("retried", [False, True])
def test_a_suspension_is_not_an_error(init: Init, retried: bool) -> None:
    events = init()
    app = App(worker_middleware=[SentryWorker(retried=retried)])

    @app.durable_task(retry=ONCE)
    def remind() -> None:
        sleep(3600)

    with memory_broker() as broker, app.use(broker.new_client()):
        broker.worker(app)
        remind.submit().result(timeout=7200)
    assert events == []


@pytest.mark.parametrize(("retried", "attempts"), [(False, [2]), (True, [1, 2])])
def test_a_timeout_is_reported_like_an_exception(init: Init, retried: bool, attempts: list[int]) -> None:
    events = init()
    app = App(worker_middleware=[SentryWorker(retried=retried)], runtime="trio")

    @app.task(retry=TWICE, timeout=5)
    async def hang() -> None:
        await trio.sleep(60)

    run_to_failure(app, hang)
    assert summary(events) == [("TimedOut", attempt) for attempt in attempts]


def test_a_result_that_cannot_be_stored_is_reported_once(init: Init) -> None:
    events = init()
    app = App(worker_middleware=[SentryWorker()])

    @app.task
    def export() -> str:
        return "x" * (limits.RESULT_BYTES_MAX + 1)

    run_to_failure(app, export)
    assert summary(events) == [("ResultTooLarge", 1)]


def test_an_error_in_outer_middleware_is_reported(init: Init) -> None:
    class Broken(Middleware):
        def before(self, ctx: Context) -> None:
            raise OSError

    events = init()
    app = App(worker_middleware=[Broken(), SentryWorker()])
    run_to_failure(app, app.task(name="idle", retry=TWICE)(lambda: None))
    assert summary(events) == [("tq.worker.middleware.MiddlewareFailed", 2)]


def test_invalid_arguments_are_reported_when_the_task_dies(init: Init) -> None:
    events = init()
    app, older = App(worker_middleware=[SentryWorker()]), App()

    @app.task(name="greet")
    def greet(name: str) -> None: ...

    @older.task(name="greet")
    def old_greet(user: int) -> None: ...

    with memory_broker() as broker, older.use(broker.new_client()):
        broker.worker(app)
        with pytest.raises(TaskFailed):
            old_greet.submit(7).result(timeout=2 * 24 * 3600)
    assert summary(events) == [("tq.app.definition.BadArguments", 1)]


def test_the_failure_of_an_awaited_task_ends_the_parent_and_is_reported(init: Init) -> None:
    events = init()
    app = App(worker_middleware=[SentryWorker()])

    @app.task(name="child", retry=ONCE)
    def child() -> None:
        raise ValueError

    @app.durable_task(name="parent")
    def parent() -> None:
        sleep(1)
        child.submit().result()

    run_to_failure(app, parent)
    assert [event["transaction"] for event in events] == ["child", "parent"]


def test_an_event_belongs_to_the_trace_of_its_submitter(init: Init) -> None:
    events = init()
    app = App(worker_middleware=[SentryWorker()])

    @app.task(retry=ONCE)
    def fail() -> None:
        raise ValueError

    with memory_broker() as broker:
        broker.worker(app)
        for middleware in ([SentryClient()], [], []):
            with app.use(broker.new_client(middleware=middleware)), pytest.raises(TaskFailed):
                fail.submit().result(timeout=10)
    traces = [event["contexts"]["trace"]["trace_id"] for event in events]
    assert traces[0] == sentry_sdk.get_traceparent().split("-")[0]
    assert len(set(traces)) == 3


@pytest.mark.parametrize("own_name", [None, "checkout"])
def test_a_database_query_does_not_rename_the_event(init: Init, own_name: str | None) -> None:
    events = init(integrations=[SqlalchemyIntegration()])
    app = App(worker_middleware=[SentryWorker()])

    @app.task(retry=ONCE)
    def fail() -> None:
        with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as connection:
            connection.exec_driver_sql("SELECT 1")
        if own_name:
            sentry_sdk.get_current_scope().set_transaction_name(own_name)
        raise ValueError

    with memory_broker() as broker:
        broker.run(app)
        fail.submit()
        broker.run_until_done()
    assert [event["transaction"] for event in events] == [own_name or fail.name]


@pytest.mark.parametrize(
    ("error", "retried", "expected"),
    [
        (ValueError(), False, ["ValueError 3"]),
        (ValueError(), True, ["ValueError 1", "ValueError 2", "ValueError 3"]),
        (Retry.after(100), False, ["RetryAfter 1"]),
    ],
)
def test_failure_is_reported_if_the_deadline_passes_during_its_backoff(reported, error, retried, expected):
    app = App(worker_middleware=[SentryWorker(retried=retried)])

    @app.task(name="sms", retry=Retry(max_attempts=25, backoff_base=2, factor=2, jitter=0.1), deadline=10)
    def sms() -> None:
        raise error

    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed):
            sms.submit().result()
    assert reported == expected


def test_timed_out_handler_that_ends_after_the_deadline_is_not_reported(reported):
    app = App(worker_middleware=[SentryWorker()], runtime="trio")

    @app.task(name="sms", retry=TWICE, timeout=1, deadline=10, runtime="trio")
    async def sms() -> None:
        if current().attempt == 1:
            with trio.CancelScope(shield=True):
                await trio.sleep(20)

    with memory_broker() as broker:
        broker.run(app)
        sms.submit().result()
        broker.advance(30)
    assert reported == []


@pytest.mark.parametrize("is_in_step", [False, True])
def test_each_error_that_pauses_a_task_is_reported_once(is_in_step: bool, reported: list[str]) -> None:
    app = App(worker_middleware=[SentryWorker()])
    errors: list[type[Exception]] = [NameError]

    def bill() -> None:
        raise errors[-1]

    @app.durable_task(pause_on=Exception)
    def subscription() -> None:
        (step(name="bill")(bill) if is_in_step else bill)()

    with memory_broker() as broker:
        broker.run(app)
        subscription.submit()
        broker.advance(600)
        errors.append(TypeError)
        broker.advance(1800)
    assert reported == ["NameError 1", "TypeError 1"]


@pytest.mark.parametrize("kind", ["def", "async def", "batch"])
@pytest.mark.parametrize(("ignored", "expected"), [([], 1), ([LookupError], 0)])
def test_failure_before_a_deadline_is_a_real_exception_to_sentrys_filters(init, kind, ignored, expected):
    events, app = init(ignore_errors=ignored), App(runtime="trio", worker_middleware=[SentryWorker()])

    def fail(items: list[int]) -> list[int]:
        raise KeyError("private")

    async def fail_async(items: list[int]) -> list[int]:
        raise KeyError("private")

    declare = partial(app.batch_task, size=1) if kind == "batch" else app.task
    task = declare(name="fail", retry=Retry(backoff_base=200))(fail_async if kind == "async def" else fail)
    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed):
            task.options(deadline=100).submit(1 if kind == "batch" else [1]).result()
    assert ["stacktrace" in event["exception"]["values"][-1] for event in events] == [True] * expected


def test_timeout_is_reported_if_the_deadline_passes_during_its_backoff(reported):
    app = App(worker_middleware=[SentryWorker()], runtime="trio")

    @app.task(name="slow", retry=Retry(backoff_base=200), timeout=1, deadline=100)
    async def slow() -> None:
        await trio.sleep(10)

    with memory_broker() as broker:
        broker.run(app)
        with pytest.raises(TaskFailed):
            slow.submit().result()
    assert reported == ["TimedOut 1"]


def test_last_attempt_of_a_scheduled_run_is_reported(reported):
    app = App(worker_middleware=[SentryWorker()])

    @app.cron("* * * * *")
    @app.task(name="poll")
    def poll() -> None:
        raise ConnectionError

    with memory_broker() as broker:
        broker.run(app)
        broker.advance(175)
    assert reported == ["ConnectionError 4"] * 2


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        ([NameError, NameError], ["NameError 1", "NameError 1"]),
        ([OSError, TypeError, TypeError], ["TypeError 2"]),
        ([OSError, KeyError], []),
    ],
)
def test_new_programming_error_is_reported_although_it_is_retried(reported, errors, expected):
    app = App(worker_middleware=[SentryWorker()])

    @app.task(name="call")
    def call() -> None:
        if current().attempt <= len(errors):
            raise errors[current().attempt - 1]

    with memory_broker() as broker:
        broker.run(app)
        call.submit().result()
        call.submit().result()
    assert reported == expected
