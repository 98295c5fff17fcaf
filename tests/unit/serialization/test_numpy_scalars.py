"""NumPy's scalars are accepted wherever the equal Python value is."""

import dataclasses
import subprocess
import sys
from typing import Any, Literal, NamedTuple, TypedDict

import numpy as np
import pydantic
import pytest

from tq import App, InvalidRequest, JsonCodec, current, step
from tq.testing import memory_broker

CODEC = JsonCodec()


@dataclasses.dataclass(frozen=True)
class Score:
    value: float
    is_spam: bool = False


@dataclasses.dataclass
class Embedded:
    vector: list[float]


class Pair(NamedTuple):
    left: int


class Row(TypedDict):
    count: int


class Model(pydantic.BaseModel):
    count: int
    is_spam: bool


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (bool, np.True_, True),
        (int, np.uint64(2**64 - 1), 2**64 - 1),
        (float, np.float32(0.5), 0.5),
        (float, np.int8(3), 3),
        (int | None, np.int64(3), 3),
        (int | Score, np.int64(3), 3),
        (Literal[1, 2], np.int64(2), 2),
        (list[float], [np.float16(0.5), 1.5], [0.5, 1.5]),
        (list[float], np.array([0.5, 1.5], np.float32), [0.5, 1.5]),
        (list[list[int]], np.eye(2, dtype=np.int8), [[1, 0], [0, 1]]),
        (list[float] | str, np.ones(1), [1.0]),
        (tuple[float, float], np.ones(2), (1.0, 1.0)),
        (Embedded, Embedded(np.ones(2)), Embedded([1.0, 1.0])),
        (set[int], {np.int32(1)}, {1}),
        (set[float], {np.float64(0.5)}, {0.5}),
        (dict[int, bool], {np.int64(1): np.False_}, {1: False}),
        (tuple[int, bool], (np.int64(1), np.True_), (1, True)),
        (Score, Score(np.float32(0.25), np.True_), Score(0.25, True)),
        (frozenset[Score], frozenset({Score(np.float32(0.25))}), frozenset({Score(0.25)})),
        (Pair, Pair(np.int64(1)), Pair(1)),
        (Row, {"count": np.int64(1)}, {"count": 1}),
        (Model, Model(count=np.int64(1), is_spam=np.True_), Model(count=1, is_spam=True)),
    ],
)
def test_scalar_arrives_as_the_python_value(hint, value, expected):
    content_type, data = CODEC.encode(value, hint)
    assert repr(CODEC.decode(data, content_type, hint)) == repr(expected)


@pytest.mark.parametrize(
    ("hint", "value", "reason"),
    [
        (int, np.float32(1), "NumPy float32"),
        (list[int], np.ones(1), "must be int"),
        (list[int], np.ones(1, "timedelta64[ns]"), "NumPy ndarray"),
        (list[float], np.array([np.nan]), "nan"),
        (bool, np.int64(1), "NumPy int64"),
        (str, np.True_, "NumPy bool"),
        (int, np.timedelta64(1, "ns"), "NumPy timedelta64"),
        (int, np.array([1]), "NumPy ndarray"),
        (float, np.float32("nan"), "cannot represent nan"),
        (Any, np.int64(1), r"`\.item\(\)`"),
    ],
)
def test_other_values_are_rejected(hint, value, reason):
    with pytest.raises(InvalidRequest, match=reason):
        CODEC.encode(value, hint)


def test_arguments_steps_signals_and_results():
    app = App()
    number = app.signal("number", int)

    @step(name="double")
    def double(value: int) -> int:
        return np.int64(value) * 2

    @app.durable_task
    def is_ten(value: int) -> bool:
        number.send(current().id, np.int16(double(np.int32(value))))
        return np.int64(number.receive()) == 10

    with memory_broker() as broker:
        broker.use(app)
        broker.worker(app)
        assert is_ten.submit(np.int64(5)).result(timeout=60) is True


def test_tq_does_not_import_numpy():
    program = "import sys, tq; tq.JsonCodec().encode({1}, set[int]); sys.exit('numpy' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
