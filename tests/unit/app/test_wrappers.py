"""A decorator's wrapper receives a call in the form in which it was submitted, or else in one that it accepts."""

from functools import partial, update_wrapper, wraps

import pytest

from tq import App, Conflict, group, resource, sleep
from tq.contrib.celery import Celery
from tq.testing import inline, memory_broker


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
        assert task.submit(base=2, exponent=3).result() == task.submit(exponent=3, base=2).result() == 8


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
        assert task.submit(base=2, exponent=3).result() == 8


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


def describing(function):
    return wraps(function)(lambda *args, **kwargs: f"{args} {sorted(kwargs.items())}")


class Describing(Instance):
    def __call__(self, *args, **kwargs):
        return describing(self.__wrapped__)(*args, **kwargs)


def async_describing(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return describing(function)(*args, **kwargs)

    return wrapper


def label(first: int, second: int = 0, *, third: int = 0) -> str: ...


def variadic(first: int, second: int = 0, *rest: int, **extra: int) -> str: ...


CALLS = [((1,), {}), ((1, 2), {}), ((1,), {"second": 2}), ((), {"first": 1}), ((1, 2), {"third": 3})]
DECORATORS = [describing, Describing, async_describing, lambda function: partial(forwarding(describing(function)))]


@pytest.mark.parametrize("function", [label, variadic])
@pytest.mark.parametrize("decorate", DECORATORS)
def test_wrapper_receives_the_form_of_the_call(decorate, function):
    app = App()
    task = app.task(name="label")(decorate(function))
    with inline(app):
        actual = [task.submit(*args, **kwargs).result() for args, kwargs in CALLS]
    assert actual == [describing(function)(*args, **kwargs) for args, kwargs in CALLS]


ROUTES = {  # Each one calls the task with (1, 2).
    "submit_many": lambda task: task.submit_many([{"first": 5}, (1, 2)])[1].result(),
    "group": lambda task: group([task.task(1, 2)]).submit().result()[0],
    "chain": lambda task: task.app.tasks["one"].task().then(task, 2).submit().result(),
    "child": lambda task: task.app.tasks["parent"].submit().result(),
    "inherited header": lambda task: task.options(headers={"tq-positional": "1"}).submit(1, 2).result(),
}


@pytest.mark.parametrize("route", ROUTES)
def test_every_route_keeps_the_form(route):
    def parent() -> str:
        child = task.submit(1, 2)
        sleep(1)
        return child.result()

    app = App()
    task = app.task(name="label")(describing(label))
    app.task(name="one")(lambda: 1)
    app.durable_task(name="parent")(parent)
    with inline(app):
        assert ROUTES[route](task) == "(1, 2) []"


@pytest.mark.parametrize("bind", [False, True])
def test_celery_task_keeps_the_form(bind):
    app = Celery("wrappers")
    function = (lambda self, first, second: None) if bind else label
    task = app.task(name="label", bind=bind)(wraps(function)(lambda *args, **kwargs: f"{args[bind:]} {kwargs}"))
    with inline(app.tq):
        assert task.delay(1, second=2).get() == "(1,) {'second': 2}"


def test_positional_call_still_reaches_a_wrapper_that_takes_only_keywords():
    app = App()
    task = app.task(name="power")(wraps(power)(lambda **kwargs: power(**kwargs)))
    with inline(app):
        assert task.submit(2, 3).result() == 8


def test_argument_after_a_resource_is_passed_by_keyword():
    def add(first: int, offset: int = resource(), second: int = 0) -> list[int]:
        return [first, offset, second]

    app = App()

    @app.resource("offset")
    def offset() -> int:
        return 7

    task = app.task(name="add")(forwarding(add))
    with inline(app):
        assert task.submit(1, 2).result() == [1, 7, 2]


FORMS = [((1, 2), {}), ((1,), {"second": 2}), ((), {"first": 1, "second": 2})]


@pytest.mark.parametrize("first", FORMS)
@pytest.mark.parametrize("option", [{"idempotency_key": "key"}, {"id": "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"}])
def test_repeat_in_another_form_is_a_duplicate(first, option):
    app = App()
    task = app.task(name="label")(describing(label)).options(**option)
    with memory_broker() as broker:
        broker.use(app)
        assert len({task.submit(*args, **kwargs).id for args, kwargs in [first, *FORMS]}) == 1
        with pytest.raises(Conflict):
            task.submit(1, 3)
