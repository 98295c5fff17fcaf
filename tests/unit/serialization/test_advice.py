"""Following the advice of a serialization error solves the problem."""

import dataclasses
import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from types import MappingProxyType
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pydantic
import pytest
from django.utils.functional import lazystr

from tq import InvalidRequest, JsonCodec, RemoteError
from tq.serialization.coercion import encode_coercing

FRAME = pd.DataFrame({"a": [1.5, math.nan], "b": [1, 2]})
NOW = datetime(2026, 1, 2, tzinfo=UTC)
STAMP = pd.Timestamp(NOW) + pd.Timedelta(1)
ERROR = RemoteError("ValueError", "", "")


class Metric(pydantic.BaseModel):
    loss: float | None = None
    extra: Any = None


class Moment(datetime):
    pass


@dataclasses.dataclass
class Animal:
    name: str


class Dog(Animal):
    pass


# Each case has a value, the hints that reject it, the advice, and the value and hint that follow the advice.
CASES = [
    (FRAME, [Any, pd.DataFrame, list[dict]], "to_parquet", FRAME.to_parquet(), bytes),
    (FRAME.b, [Any, pd.Series, list[int]], "tolist", FRAME.b.tolist(), list[float]),
    (FRAME.shape, [Any], "`tuple`", FRAME.shape, tuple),
    (STAMP, [Any, pd.Timestamp, datetime], '.round("us")', STAMP.round("us"), datetime),
    (pd.Timestamp(NOW), [Any, pd.Timestamp], "datetime", pd.Timestamp(NOW), datetime),
    (pd.Timestamp("2026"), [datetime], "timezone-aware", pd.Timestamp("2026", tz=UTC), datetime),
    (pd.Timedelta(1), [Any, pd.Timedelta, timedelta], '.round("us")', pd.Timedelta(1).round("us"), timedelta),
    (pd.NaT, [Any, datetime, datetime | None], "datetime | None", None, datetime | None),
    (pd.NA, [Any, float], "float | None", None, float | None),
    (math.nan, [Any, float], "float | None", None, float | None),
    (Metric(loss=math.nan), [Metric], "float | None", Metric(loss=None), Metric),
    (Metric(extra=np.ones(1)), [Metric], "plain data", Metric(extra=[1.0]), Metric),
    (Metric(), [Any], "type hint", Metric(), Metric),
    (np.ones(2), [Any, np.ndarray], "tolist", np.ones(2).tolist(), list[float]),
    (np.int64(1), [np.int64], "`int`", np.int64(1), int),
    (np.float32(1), [np.float32, int], "`float`", np.float32(1), float),
    (np.True_, [np.bool], "`bool`", np.True_, bool),
    (np.datetime64("2026-01-02"), [Any, np.datetime64, datetime], "timezone-aware", NOW, datetime),
    (np.timedelta64(1, "s"), [Any, timedelta], "`timedelta`", timedelta(seconds=1), timedelta),
    (lazystr("Hello"), [Any, str], "str()", str(lazystr("Hello")), str),
    (Moment(2026, 1, 2, tzinfo=UTC), [Moment], "`datetime`", Moment(2026, 1, 2, tzinfo=UTC), datetime),
    (Dog("Rex"), [Animal], "actual type", Dog("Rex"), Dog),
    (NOW, [date], ".date()", NOW.date(), date),
    (time(tzinfo=ZoneInfo("Europe/Berlin")), [time], "a datetime", NOW, datetime),
    (UTC, [tzinfo], "`str`", "UTC", str),
    ({1}, [Any], "`set`", {1}, set),
    ({1: 2}, [Any], "dict[int, ...]", {1: 2}, dict[int, int]),
    ([b"a"], [Any], "`bytes`", [b"a"], list[bytes]),
    ([ERROR], [Any], "list[str | RemoteError]", [ERROR], list[str | RemoteError]),
    (MappingProxyType({}), [Any], "a dict", {}, Any),
    (defaultdict(int), [defaultdict], "`dict`", defaultdict(int), dict),
    (range(2), [Any, Iterator[int]], "list", [0, 1], list),
    (print, [Callable], "name", "print", str),
    ("\udcff", [str], "os.fsencode()", os.fsencode("\udcff"), bytes),
    ([10**5000], [Any], "hex()", [hex(10**5000)], Any),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: type(case[0]).__name__)
def test_advice_works(case):
    value, hints, advice, fixed_value, fixed_hint = case
    codec = JsonCodec()
    for hint in hints:
        with pytest.raises(InvalidRequest) as caught:
            encode_coercing(codec, value, hint)
        assert advice in caught.value.message
    content_type, data = encode_coercing(codec, fixed_value, fixed_hint)
    assert codec.decode(data, content_type, fixed_hint) == fixed_value
