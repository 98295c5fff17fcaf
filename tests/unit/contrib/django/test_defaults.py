"""The behaviour of a Django backend without options."""

from contextlib import contextmanager, suppress

import pytest
from django.db import connection, transaction
from django.tasks import task
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment

from tests.unit.contrib.django_site import BACKEND
from tq import BrokerUnavailable, Client, Retry, sleep, step
from tq.contrib.django import app, on_commit, options
from tq.contrib.django.backend_app import DjangoApp
from tq.errors import ConfigError
from tq.testing import inline

calls = []


@task()
def mail():
    calls.append("mail")


@task()
def report():
    step(calls.append, name="send")("report")
    sleep(3600)
    calls.append("awake")


@app.task
def reindex() -> None:
    calls.append("reindex")


@contextmanager
def site(**options):
    calls.clear()
    options = {"brokers": "127.0.0.1:1", "unreachable_timeout": 0.01, **options}
    with override_settings(TASKS={"default": BACKEND | {"OPTIONS": options}}):
        mail.get_backend()
        yield
    connection.close()


@pytest.mark.parametrize(
    ("options", "after_rollback"),
    [({}, []), ({"enqueue_on_commit": False}, ["mail"]), ({"submit_on_commit": False}, ["reindex"])],
)
def test_tasks_wait_for_the_commit_unless_an_option_says_otherwise(options, after_rollback):
    with site(**options), inline(app):
        with suppress(ValueError), transaction.atomic():
            mail.enqueue()
            reindex.submit()
            raise ValueError
        assert calls == after_rollback
        calls.clear()
        with transaction.atomic():
            mail.enqueue()
            reindex.submit()
        assert sorted(calls) == ["mail", "reindex"]


@pytest.mark.parametrize("submit", [mail.enqueue, reindex.submit, on_commit(reindex).submit])
def test_test_reaches_a_real_broker_only_on_request(submit):
    setup_test_environment()
    try:
        with site():
            for _ in range(2):
                with pytest.raises(ConfigError, match="inline"):
                    submit()
            with inline(app):
                submit()
            assert len(calls) == 1
            client = Client("127.0.0.1:1", unreachable_timeout=0.01)
            with client, app.use(client), pytest.raises(BrokerUnavailable):
                submit()
    finally:
        teardown_test_environment()


@pytest.mark.parametrize(
    ("zone", "expression", "options", "is_rejected"),
    [
        ("Asia/Tokyo", "0 2 * * *", {}, True),
        ("Asia/Tokyo", "@daily", {}, True),
        ("Asia/Tokyo", "0 2 * * *", {"tz": "UTC"}, False),
        ("Asia/Tokyo", "@every 5m", {}, False),
        ("Asia/Tokyo", "* * * * *", {}, False),
        ("Asia/Tokyo", "@hourly", {}, True),
        ("UTC", "0 2 * * *", {}, False),
    ],
)
def test_schedule_needs_a_zone_if_the_project_has_one(zone, expression, options, is_rejected):
    project = DjangoApp("default")
    project.configure([], {})
    task = project.task(name="nightly")(lambda: None)
    with override_settings(TIME_ZONE=zone):
        if is_rejected:
            with pytest.raises(ConfigError, match="tz="):
                project.cron(expression, **options)
        else:
            assert project.cron(expression, **options)(task) is task


def test_django_task_may_use_steps_and_wait():
    with site(), inline(app) as broker:
        report.enqueue()
        broker.advance(3601)
    assert calls == ["report", "awake"]


# ---- Task defaults ----
# How `task_defaults` combines with `task` and `@options`.

RETRY = Retry(max_attempts=9)


@task()
def plain(): ...


@task()
@options(timeout=3)
def own(): ...


@task()
@options(timeout=None)
def unlimited(): ...


@pytest.mark.parametrize(
    ("task", "for_django", "timeout"),
    [(plain, {}, 60), (plain, {"timeout": 30}, 30), (own, {"timeout": 30}, 3), (unlimited, {}, None)],
)
def test_the_most_specific_option_applies(task, for_django, timeout):
    app = DjangoApp("default")
    with override_settings(TASKS={"default": BACKEND}):
        app.configure(["default"], {"task_defaults": {"timeout": 60, "retry": RETRY}, "task": for_django})
        spec = app.bind(task, (), {}).spec()
    assert (spec.timeout, spec.retry) == (timeout, RETRY)
    assert app.task(name="native")(lambda: None).spec().timeout == 60
