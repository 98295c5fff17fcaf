"""A worker passes arguments by keyword, unless a decorator's wrapper accepts them only by position."""

from functools import update_wrapper, wraps

import pytest

from tq import App
from tq.contrib.celery import Celery
from tq.testing import inline


def forwarding(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def positional(function):
    return wraps(function)(lambda *args: function(*args))


def renaming(function):
    return wraps(function)(lambda key, *args, **kwargs: function(key, *args, **kwargs))


def reading_keywords(function):
    return wraps(function)(lambda *_args, **kwargs: function(kwargs["base"], kwargs["exponent"]))


def same_names(function):
    return wraps(function)(lambda exponent, base: function(base, exponent))


def stacked(function):
    return positional(forwarding(function))


def converting_keywords(function):
    return reading_keywords(positional(function))


def supplying_an_inner_argument(function):
    inner = wraps(function)(lambda _session, *args, **kwargs: function(*args, **kwargs))
    return wraps(inner)(lambda *args, **kwargs: inner(*args, _session="db", **kwargs))


class Instance:
    def __init__(self, function):
        update_wrapper(self, function)

    def __call__(self, *args):
        return self.__wrapped__(*args)


def power(base: int, exponent: int = 1) -> int:
    return base**exponent


@pytest.mark.parametrize(
    "decorate",
    [
        forwarding,
        positional,
        renaming,
        reading_keywords,
        same_names,
        stacked,
        converting_keywords,
        supplying_an_inner_argument,
        Instance,
    ],
)
def test_wrapper_receives_a_call_that_it_accepts(decorate):
    app = App()
    task = app.task(name="power")(decorate(power))
    with inline(app):
        assert task.submit(2, 3).result() == task.submit(2, exponent=3).result() == 8


def for_method(method):
    return wraps(method)(lambda self, *args, **kwargs: method(self, *args, **kwargs))


def reading_method_keywords(method):
    return wraps(method)(lambda self, *_args, **kwargs: method(self, kwargs["base"], kwargs["exponent"]))


@pytest.mark.parametrize("kind", [lambda method: method, classmethod], ids=["method", "class method"])
@pytest.mark.parametrize("outer", [for_method, reading_method_keywords, positional])
@pytest.mark.parametrize("inner", [for_method, forwarding])
def test_wrappers_of_a_bound_method_receive_a_call_that_they_accept(kind, outer, inner):
    def method(self, base: int, exponent: int) -> int:
        return base**exponent

    service = type("Service", (), {"power": kind(outer(inner(method)))})()
    app = App()
    task = app.task(name="power")(service.power)
    with inline(app):
        assert task.submit(2, 3).result() == 8


@pytest.mark.parametrize("decorate", [forwarding, positional, renaming, stacked])
@pytest.mark.parametrize("bind", [False, True])
def test_celery_task(decorate, bind):
    app = Celery("wrappers")
    function = (lambda self, base, exponent: base**exponent) if bind else power
    task = app.task(name="power", bind=bind, max_retries=0)(decorate(function))
    with inline(app.tq):
        assert task.delay(2, 3).get() == 8


def test_positional_only_parameters_reach_args():
    app = App()
    task = app.task(name="first")(wraps(lambda number, /: None)(lambda *args, **_kwargs: args[0]))
    with inline(app):
        assert task.submit(3).result() == 3
