"""Habits from other task queues get an error that shows tq's way."""

import functools
import inspect
import sqlite3

import pytest

from tq import App, Retry
from tq.errors import ConfigError
from tq.testing import inline


def with_connection(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(None, *args, **kwargs)

    return wrapper


def count(connection: sqlite3.Connection, table: str) -> int:
    return len(table)


def test_arqs_retry_points_to_retry_after():
    with pytest.raises(TypeError, match=r"Retry\.after\("):
        raise Retry(defer=5)


def test_argument_that_a_decorator_supplies_points_to_resources():
    with pytest.raises(ConfigError, match=r"'connection'.*resource\(\).*__signature__"):
        App().task(with_connection(count))


def test_decorator_can_hide_its_argument_with_a_signature():
    app, wrapper = App(), with_connection(count)
    wrapper.__signature__ = inspect.signature(functools.partial(count, None))
    task = app.task(wrapper)
    with inline(app):
        assert task.submit("orders").result() == 6
