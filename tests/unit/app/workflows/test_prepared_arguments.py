"""A prepared call or a schedule keeps the arguments that it was given, although the caller reuses its objects."""

import json
import pickle
from collections import deque
from dataclasses import dataclass

import pytest
from pydantic import BaseModel

from tq import App, group
from tq.contrib import celery
from tq.testing import memory_broker


@dataclass
class Batch:
    rows: list[int]


class Model(BaseModel):
    rows: list[int]


class Attributes(dict):
    __getattr__ = dict.__getitem__


class Opaque:
    def __init__(self, rows):
        self.rows = rows

    def __deepcopy__(self, memo):
        raise TypeError("cannot be copied")


class PickleCodec:
    def encode(self, value, hint):
        return "application/x-pickle", pickle.dumps(value)

    def decode(self, data, content_type, hint):
        return pickle.loads(data)


VALUES = {  # The type, an empty value, and a function that returns the value's mutable part.
    "list": (list[int], list, lambda value: value),
    "deque": (deque[int], deque, lambda value: value),
    "nested": (dict[str, tuple[list[int]]], lambda: {"rows": ([],)}, lambda value: value["rows"][0]),
    "dict with attributes": (dict[str, list[int]], lambda: Attributes(rows=[]), lambda value: value["rows"]),
    "dataclass": (Batch, lambda: Batch([]), lambda value: value.rows),
    "model": (Model, lambda: Model(rows=[]), lambda value: value.rows),
    "uncopyable, with a custom codec": (Opaque, lambda: Opaque([]), lambda value: value.rows),
}


def reuse(value, rows):
    for number in range(3):
        rows.append(number)
        yield value
        rows.clear()


@pytest.mark.parametrize("route", ["group", "awaited", "returned", "then", "on_failure"])
@pytest.mark.parametrize("kind", VALUES)
def test_each_call_receives_its_own_arguments(kind, route):
    hint, create, rows_of = VALUES[kind]
    app, stored = App(), []
    codec = {"codec": PickleCodec()} if hint is Opaque else {}

    @app.task(**codec)
    def store(value: hint, before: bool = True) -> None:
        stored.append(list(rows_of(value)))

    @app.task(give_up_on=[AssertionError])
    def begin(succeeds: bool) -> bool:
        assert succeeds
        return True

    def build():
        values = reuse(value := create(), rows_of(value))
        if route == "then":
            return group(begin.task(True).then(store, each, result_to="before") for each in values)
        if route == "on_failure":
            return group((begin.task(False).on_failure(store, each) for each in values), failed="skip")
        return group(store.task(each) for each in values)

    @app.durable_task
    def awaited() -> None:
        build().result()

    @app.task
    def returned() -> None:
        return build()

    with memory_broker() as broker:
        broker.run(app)
        {"awaited": awaited.task, "returned": returned.task}.get(route, build)().submit()
        broker.advance(60)
    assert sorted(stored) == [[0], [1], [2]]


def test_keys_are_computed_from_the_arguments_of_the_call():
    app, stored = App(), []

    @app.task
    def store(batch: Batch) -> None:
        stored.append(batch.rows)

    with memory_broker() as broker:
        broker.run(app)
        batch = Batch([])
        calls = [store.task(each) for each in reuse(batch, batch.rows)]
        group(call.options(unique=lambda batch: str(batch.rows)) for call in calls).submit().result(timeout=60)
    assert sorted(stored) == [[0], [1], [2]]


def test_schedule_keeps_its_arguments():
    app = App()

    @app.task
    def report(first: list[int], second: list[int]) -> None: ...

    for number, each in enumerate(reuse(rows := [], rows)):
        app.cron("@daily", name=f"report-{number}", args=[each], kwargs={"second": each})(report)
    payloads = [json.loads(spec.task.payload) for spec in app._crons.specs()]
    assert payloads == [{"first": [number], "second": [number]} for number in range(3)]


@pytest.mark.parametrize(
    "build",
    [
        lambda task, values: celery.group(task.s(each) for each in values),
        lambda task, values: celery.group(task.si(rows=each) for each in values),
        lambda task, values: task.map(values),
        lambda task, values: task.starmap((each,) for each in values),
        lambda task, values: task.chunks(((each,) for each in values), 2),
    ],
)
def test_celery_signature_keeps_its_arguments(build):
    app, stored = celery.Celery(), []

    @app.task
    def store(rows):
        stored.append(rows)

    with memory_broker() as broker:
        broker.run(app)
        build(store, reuse(rows := [], rows)).apply_async()
        broker.advance(60)
    assert sorted(stored) == [[0], [1], [2]]
