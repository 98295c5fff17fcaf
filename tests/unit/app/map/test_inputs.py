"""The keys of a results file are a stored format. Never change a vector."""

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, create_model

from tq import App
from tq.app.map.inputs import InputEncoder


@dataclass
class Point:
    tags: set[str]
    x: int = 1


class Request(BaseModel):
    tags: set[str]
    model: str = "small"


VECTORS = [
    (Any, None, "[null, [], []]"),
    (Any, True, "[true, [], []]"),
    (Any, 1, "[1, [], []]"),
    (Any, 1.0, "[1.0, [], []]"),
    (Any, [2**70, 1e22, -0.0], "[[1180591620717411303424, 1e+22, -0.0], [], []]"),
    (str, "\0é😀", r'["\u0000\u00e9\ud83d\ude00", [], []]'),
    (dict, {"b": 1, "a": []}, '[{"b": 1, "a": []}, [], []]'),
    (bytes, b"raw", "raw"),
    (set[str], set("dacb"), '[["a", "b", "c", "d"], [], []]'),
    (set[frozenset[str]], {frozenset("cd"), frozenset("ba")}, '[[["a", "b"], ["c", "d"]], [], []]'),
    (Point, Point(set("cab")), '[{"tags": ["a", "b", "c"], "x": 1}, [], []]'),
    (Request, Request(tags=set("cab")), r'[{"tags": ["a", "b", "c"]}, [], [["model", "\"small\""]]]'),
]


def encoder_of(function, **kwargs):
    return InputEncoder(App().task(name="task")(function), kwargs)


def key_of(hint, value):
    def function(value: hint) -> None: ...

    return encoder_of(function).hash((value,))


@pytest.mark.parametrize(("hint", "value", "text"), VECTORS)
def test_key_matches_its_vector(hint, value, text):
    assert key_of(hint, value) == sha256(text.encode()).digest()[:16]


@pytest.mark.slow
@pytest.mark.parametrize("seed", ["1", "2"])
def test_keys_do_not_depend_on_the_hash_seed(seed):
    program = f"from {__name__} import *\nfor vector in VECTORS: test_key_matches_its_vector(*vector)"
    environ = os.environ | {"PYTHONHASHSEED": seed}
    subprocess.run([sys.executable, "-c", program], env=environ, cwd=Path(__file__).parents[4], check=True)


@pytest.mark.parametrize(("args", "kwargs"), [(("a",), {}), (("a", "v1"), {}), (("a",), {"n": None, "prompt": "v1"})])
def test_defaults_count_and_are_sent(args, kwargs):
    def function(text: str, prompt: str = "v1", n: int | None = None, client=sys) -> None: ...

    encoder = encoder_of(function, **kwargs)
    assert encoder.hash(args) == sha256(b'["a", [["n", null], ["prompt", "v1"]], []]').digest()[:16]
    assert b'"prompt":"v1"' in encoder.build_spec(args).payload


class Mode(StrEnum):
    FAST = "fast"


@pytest.mark.parametrize(
    ("hint", "default", "is_sent"),
    [
        (Sequence[str], (".png", ".jpg"), False),
        (str, Mode.FAST, False),
        (dict[str, Sequence[int]], {"sizes": (1, 2)}, False),
        (float, 1, True),
        (tuple[str, ...], (".png", ".jpg"), True),
        (Mode, Mode.FAST, True),
        (dict[str, float], {"temperature": 0.5}, True),
        (Point, Point({"a"}), True),
    ],
)
def test_default_is_sent_only_if_it_arrives_unchanged(hint, default, is_sent):
    def function(text: str, option: hint = default) -> None: ...

    encoder = encoder_of(function)
    assert (b'"option"' in encoder.build_spec(("a",)).payload) == is_sent
    assert encoder.hash(("a",)) == encoder.hash(("a", default))


def test_default_of_a_nested_model_counts():
    models = [create_model("Request", model=(str, name)) for name in ("small", "large")]
    assert len({key_of(list[model], [model()]) for model in models}) == 2
