"""How ``task_defaults`` combines with ``task`` and ``@options``."""

import pytest
from django.tasks import task
from django.test import override_settings

from tests.unit.contrib.django_site import BACKEND
from tq import Retry
from tq.contrib.django import options
from tq.contrib.django.backend_app import DjangoApp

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
