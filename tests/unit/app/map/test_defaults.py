"""Default arguments never break a map, they count in its keys, and their credentials stay out of its file."""

import functools
import json
import logging
import math
import re
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import create_model

from tq import App, JsonCodec, limits, resource
from tq.testing import inline

SECRET = "sk-0123456789abcdef"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(function, *, codec=None, items=("a",), **kwargs):
    app = App(codec=codec)
    task = app.task(name="task")(function)
    with inline(app):
        return task.map(items, store="a.db", kwargs=kwargs)


@dataclass(frozen=True)
class Unset:
    pass


@dataclass
class Weights:
    values: list[float]


UNSENT = {
    "sentinel": (Any, object()),
    "typed sentinel": (int | Unset, Unset()),
    "function": (Any, len),
    "class": (type, int),
    "logger": (logging.Logger, logging.getLogger("map")),
    "pattern": (re.Pattern, re.compile("a")),
    "iterator": (Any, iter([1])),
    "nan": (float, math.nan),
    "signalling nan": (Decimal, Decimal("sNaN")),
    "array in a dataclass": (Weights, Weights(np.ones(2))),
    "too many digits": (str, 10**5_000),
}


@pytest.mark.parametrize("case", [*UNSENT, "too large"])
def test_function_receives_its_own_default(case):
    hint, default = UNSENT.get(case) or (str, "x" * limits.PAYLOAD_BYTES_MAX)

    def function(text: str, option: hint = default) -> bool:
        return option is default

    assert run(function) == [True]


def test_resource_is_injected():
    app = App()
    app.resource(name="client")(lambda: "connection")
    task = app.task(name="task")(lambda text, client=resource(): client)
    with inline(app):
        assert task.map(["a"], store="a.db") == ["connection"]


class PlainCodec:
    """Ignores the type hints, so it rejects a path and turns a tuple into a list."""

    def encode(self, value, hint):
        return "application/x-plain", json.dumps(value).encode()

    def decode(self, data, content_type, hint):
        return json.loads(data)


@pytest.mark.parametrize("item", [1.0, math.inf], ids=["with a JSON form", "without a JSON form"])
@pytest.mark.parametrize(("hint", "default"), [(Path, Path("a")), (tuple[int, ...], (1, 2))])
def test_custom_codec_need_not_support_a_default(hint, default, item):
    def function(number: float, option: hint = default) -> bool:
        return option is default

    assert run(function, codec=PlainCodec(), items=[item]) == [True]


@pytest.mark.parametrize(
    ("wrap", "expected"),
    [
        (lambda function: lambda text: function(text, "large"), "large"),
        (lambda function: lambda *args: function(*args), "small"),
        (lambda function: lambda text, model: function(text, model), "small"),
        (lambda _function: lambda **kwargs: kwargs["model"], "small"),
    ],
)
def test_decorator_receives_the_defaults_that_it_accepts(wrap, expected):
    def function(text: str, model: str = "small") -> str:
        return model

    assert run(functools.wraps(function)(wrap(function))) == [expected]


def test_decorator_receives_a_positional_only_default_under_its_own_name():
    def function(text: str, model: str = "small", /) -> str: ...

    assert run(functools.wraps(function)(lambda _first, second: second)) == ["small"]


@pytest.mark.parametrize("is_decorated", [False, True])
@pytest.mark.parametrize(("outdated", "current"), [("small", "large"), (1, True), (None, 0)])
def test_outdated_worker_receives_the_current_default(is_decorated, outdated, current):
    def declare(default):
        def function(text: str, model: Any = default) -> str:
            return repr(model)

        app = App()
        wrapper = functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))
        return app, app.task(name="task")(wrapper if is_decorated else function)

    (worker_app, _), (app, task) = declare(outdated), declare(current)
    with inline(worker_app), app.use(worker_app.client):
        assert task.map(["a"], store="a.db") == [repr(current)]


@pytest.mark.parametrize("codec", [JsonCodec(), PlainCodec()], ids=["json", "custom"])
@pytest.mark.parametrize(
    ("name", "default", "is_recorded"),
    [
        *((name, SECRET, False) for name in ("api_key", "API_KEY", "apiKey", "key", "openai_key", "hf_token")),
        *((name, "hunter", False) for name in ("token", "password", "db_password", "client_secret", "access_token")),
        ("api_keys", [SECRET], False),
        ("headers", {"Authorization": f"Bearer {SECRET}"}, False),
        ("headers", [["X-Api-Key", SECRET]], False),
        ("settings", {"provider": {"api_key": SECRET}}, False),
        ("url", "postgresql://ana:hunter@db/shop", False),
        ("url", f"https://example.org/?key={SECRET}", False),
        ("login", f"tq_{'a' * 12}_{'b' * 32}", False),
        ("model", "small-2027-01-04", True),
        ("max_tokens", 10, True),
        ("sort_key", "created", True),
        ("stop_token", "</s>", True),
        ("url", "https://example.org/v1", True),
    ],
)
def test_file_omits_default_credentials(name, default, is_recorded, codec):
    function = eval(f"lambda text, size=3, {name}=default: {name} == default", {"default": default})
    assert run(function, codec=codec) == [True]
    with closing(sqlite3.connect("a.db")) as db:
        (arguments,) = db.execute("SELECT arguments FROM results").fetchone()
    assert json.loads(arguments) == {"text": "a", "size": 3} | ({name: default} if is_recorded else {})


def nested(models):
    settings = create_model("Settings", **{f"part{index}": (type(each), each) for index, each in enumerate(models)})

    def function(text: str, parts: settings) -> str: ...

    return function, {"parts": settings(**{f"part{index}": each for index, each in enumerate(models)})}


def separate(models):
    first, second, third = map(type, models)

    def function(text: str, a: first, b: second, c: third) -> str: ...

    return function, dict(zip("abc", models, strict=True))


def defaults(models):
    first, second, third = map(type, models)

    def function(text: str, a: first = models[0], b: second = models[1], c: third = models[2]) -> str: ...

    return function, {}


@pytest.mark.parametrize("declare", [nested, separate, defaults])
def test_changed_model_default_changes_the_key(declare):
    def count_runs(values):
        function, kwargs = declare([create_model("Options", model=(str, value))() for value in values])
        calls = []
        run(functools.wraps(function)(lambda **_: calls.append(1) or ""), **kwargs)
        return len(calls)

    versions = ["abb", "aba", "baa", "aaa"]
    assert list(map(count_runs, versions * 2)) == [1, 1, 1, 1, 0, 0, 0, 0]
