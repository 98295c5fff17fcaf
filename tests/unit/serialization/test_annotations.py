"""Each kind of annotation that Python offers carries its values through a task and a step, or is rejected clearly."""

import itertools
import sys
import types

import pytest

from tq import ConfigError, InvalidRequest
from tq.testing import inline

MODULE = """
import attrs, typing
from collections.abc import AsyncIterator, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import TYPE_CHECKING, ClassVar, Never, ReadOnly, TypedDict, TypeVar
from tq import App, step

if TYPE_CHECKING:
    from orm import Hidden

app, received = App(), []
MISSING, OTHER = sentinel("MISSING"), sentinel("OTHER")
DAY = date(2027, 1, 9)

{before}

@step
def keep{signature}:
    return value

@app.durable_task(name="echo")
def echo{signature}:
    received.append(value)
    return keep(value)

@dataclass(frozen=True)
class Line:
    cents: int
"""
FUTURE = "from __future__ import annotations"
EXTRA = "class Row(TypedDict, extra_items=date):\n    name: str\n"
RECORD = "@dataclass\nclass Row:\n    day: date\n    model: ClassVar[Hidden]\n"
BOX = "@dataclass\nclass Box[T = Line]:\n    item: T"
numbers = itertools.count()

# The definitions before the task, the type of its parameter, and values that must arrive unchanged.
ACCEPTED = {
    "alias of a later class": ("type Lines = list[Line]", "Lines", "[Line(1)], []"),
    "optional alias": ("type Lines = list[Line]", "Lines | None", "[Line(1)], None"),
    "nested alias": ("type One = Line\ntype Many = dict[str, One]", "list[Many]", "[{'a': Line(1)}],"),
    "generic alias": ("type Pair[T] = tuple[T, Line]", "Pair[date]", "(DAY, Line(1)),"),
    "recursive alias": ("type Tree = Line | list[Tree]", "Tree", "[Line(1), [Line(2)]],"),
    "alias of an iterable": ("type Lines = Iterable[Line]", "Lines", "[Line(1)],"),
    "alias in a field": ("type One = Line\n@dataclass\nclass Row:\n    line: One", "Row", "Row(Line(1)),"),
    "sentinel": ("", "str | None | MISSING", "'555', None, MISSING, 'MISSING'"),
    "sentinel and class": ("", "Line | MISSING", "Line(1), MISSING"),
    "two sentinels": ("", "MISSING | int | OTHER", "1, MISSING, OTHER"),
    "sentinel and dict": ("", "dict | MISSING", "{'tq:sentinel': 'MISSING'}, MISSING"),
    "sentinel in a list": ("type Maybe = date | MISSING", "list[Maybe]", "[DAY, MISSING],"),
    "sentinel in a field": ("@dataclass\nclass Row:\n    day: date | MISSING = MISSING", "Row", "Row(), Row(DAY)"),
    "frozendict": ("", "frozendict[str, int]", "frozendict(a=1), frozendict()"),
    "bare frozendict": ("", "frozendict", "frozendict(a=[1]),"),
    "frozendict of classes": ("", "frozendict[date, Line] | None", "frozendict({DAY: Line(1)}), None"),
    "frozendict in a set": ("", "set[frozendict[str, int]]", "{frozendict(a=1)},"),
    "frozendict subclass": ("class Row(frozendict): ...", "Row", "Row(a=1),"),
    "extra items": (EXTRA, "Row", "{'name': 'a'}, {'name': 'a', 'due': DAY}"),
    "inherited extra items": (f"{EXTRA}class Sub(Row): ...", "Sub", "{'name': 'a', 'due': DAY},"),
    "quoted extra items": ("class Row(TypedDict, extra_items=ReadOnly['Line']): ...", "Row", "{'a': Line(1)},"),
    "generic extra items": ("class Row[T](TypedDict, extra_items=T): ...", "Row[date]", "{'a': DAY},"),
    "bound": ("T = TypeVar('T', bound=date)", "T", "DAY,"),
    "quoted bound": ("T = TypeVar('T', bound='Line')", "list[T]", "[Line(1)],"),
    "constraints": ("T = TypeVar('T', date, int)", "T", "DAY, 1"),
    "default in a class": (BOX, "Box", "Box(Line(1)), Box(1), Box({'cents': 1})"),
    "overridden default": (BOX, "Box[date]", "Box(DAY),"),
    "recursive bound": ("@dataclass\nclass Box[T: Box | None]:\n    item: T", "Box", "Box(Box(None)),"),
    "class variable": (RECORD, "Row", "Row(DAY),"),
    "inherited class variable": (f"{RECORD}@dataclass\nclass Sub(Row):\n    line: Line", "Sub", "Sub(DAY, Line(1)),"),
    "class variable of attrs": (RECORD.replace("dataclass", "attrs.define"), "Row", "Row(DAY),"),
}
# The type parameter of the function, and the values.
GENERIC = {
    "T": "1, 'a', [None]",
    "T: Line": "Line(1),",
    "T = date": "DAY, 1",
    "T: (Line, date)": "Line(1), DAY",
    "T: float": "1, 1.5",
    "T: Sequence": "'text', [1]",
    "T: Hashable": "1, 'a'",
    "T: Hidden": "1, {'a': 2}",
}


@pytest.fixture(params=["", FUTURE], ids=["deferred", "quoted"])
def load(request, tmp_path, monkeypatch):
    def load(before, signature):
        module = types.ModuleType(f"annotated_{next(numbers)}")
        module.__file__ = str(path := tmp_path / f"{module.__name__}.py")
        path.write_text(request.param + MODULE.format(before=before, signature=signature))
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(compile(path.read_text(), path, "exec"), vars(module))
        return module

    return load


def assert_unchanged(module, values):
    with inline(module.app):
        for value in eval(values, vars(module)):
            result = module.echo.submit(value).result()
            assert (repr(module.received[-1]), repr(result)) == (repr(value), repr(value))


@pytest.mark.parametrize(("before", "hint", "values"), ACCEPTED.values(), ids=ACCEPTED)
def test_values_arrive_unchanged(load, before, hint, values):
    assert_unchanged(load(before, f"(value: {hint}) -> {hint}"), values)


@pytest.mark.parametrize("parameter", GENERIC)
def test_values_of_a_generic_function_arrive_unchanged(load, parameter):
    assert_unchanged(load("", f"[{parameter}](value: T) -> T"), GENERIC[parameter])


def test_sentinel_default_applies_to_an_omitted_argument(load):
    module = load("", "(value: str | MISSING = MISSING) -> str | MISSING")
    with inline(module.app):
        assert module.echo.submit().result() is module.MISSING


@pytest.mark.parametrize("result", ["dict[str, int]", "typing.Any", "Row", "dict | None"])
def test_frozendict_parameter_accepts_a_dict_and_can_be_passed_on(load, result):
    module = load("class Row(TypedDict):\n    a: int", f"(value: frozendict[str, int]) -> {result}")
    with inline(module.app):
        assert repr(module.echo.submit({"a": 1}).result()) == repr({"a": 1})
    assert repr(module.received[-1]) == repr(frozendict(a=1))


@pytest.mark.parametrize(
    ("before", "hint", "value"),
    [
        ("", "int | MISSING", "OTHER"),
        ("", "int | MISSING", "'a'"),
        (EXTRA, "Row", "{'name': 'a', 'due': 1}"),
        (EXTRA, "Row", "{'name': 'a', 1: DAY}"),
        ("class Row(TypedDict, extra_items=Never): ...", "Row", "{'a': None}"),
        ("class Row(TypedDict, closed=True): ...", "Row", "{'a': 1}"),
        ("T = TypeVar('T', bound='Line')", "T", "DAY"),
    ],
)
def test_other_values_are_rejected(load, before, hint, value):
    module = load(before, f"(value: {hint})")
    with inline(module.app), pytest.raises(InvalidRequest):
        module.echo.submit(eval(value, vars(module)))


@pytest.mark.parametrize(
    ("before", "hint", "shown"),
    [
        ("type Rows = list[Hidden]", "Rows", "Rows"),
        ("type Rows = list[Misspelt]", "Rows", "Misspelt"),
        ("", "Hidden[int, Line]", "Hidden[int, Line]"),
        ("", "Hidden[dict[str, date]]", "Hidden[dict[str, "),
        ("@dataclass\nclass Row:\n    model: Hidden", "Row", "Hidden"),
    ],
)
def test_missing_name_is_reported_as_it_was_written(load, before, hint, shown):
    with pytest.raises(ConfigError) as caught:
        load(before, f"(value: {hint})").app.handlers  # noqa: B018 - a worker reads this
    assert shown in caught.value.message
    assert "__annotationlib" not in caught.value.message
