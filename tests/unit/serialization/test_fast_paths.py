"""The fast paths of ``JsonCodec`` accept the same values as the general code, and write the same bytes."""

import copy
import itertools
import json
from dataclasses import dataclass
from datetime import timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel, Field

from tests.support.json_forms import json_codec
from tests.unit.serialization.random_values import NOW, Cached, Cat, Dog, random_bulk_case, random_case
from tq import InvalidRequest, JsonCodec
from tq.serialization import converters, layouts, model_defaults, pydantic_models, typed_json, unchanged
from tq.serialization.nested_values import replace_children

SEEDS = range(120)


def encode_all(cases):
    outcomes = []
    for (hint, values), is_on in itertools.product(cases, (False, True)):
        codec = json_codec(store_defaults=is_on, tag_unions=is_on)
        for value in values:
            try:
                outcomes.append(codec.encode(value, hint)[1])
            except InvalidRequest as error:
                outcomes.append(error.detail["location"])
    return outcomes


def mark_every_model(select, value, visits_all=False):
    marked = replace_children(value, lambda child: mark_every_model(select, child))
    if not pydantic_models.is_model(type(value)):
        return marked
    names = select(value, layouts.LAYOUTS[type(value)])
    return marked.model_copy(update={name: vars(marked)[name] for name in names}) if names else marked


def is_accepted(value, hint):
    try:
        JsonCodec().encode(value, hint)
    except InvalidRequest:
        return False
    return True


def test_fast_paths_change_no_outcome(monkeypatch):
    cases = [*map(random_case, SEEDS), *[random_bulk_case(seed, is_accepted) for seed in SEEDS[:60]]]
    fast = encode_all(cases)
    monkeypatch.setattr(unchanged, "is_unchanged", lambda _original, _restored: False)
    monkeypatch.setattr(model_defaults, "_mark", mark_every_model)
    monkeypatch.setattr(converters.TupleConverter, "from_exact_json", converters.Converter.from_exact_json)
    monkeypatch.setattr(pydantic_models, "_to_text", json.dumps)
    monkeypatch.setattr(converters.Converter, "can_read", lambda _converter, _data: True)
    monkeypatch.setattr(typed_json.PlainFirstConverter, "to_json", lambda self, value: self._verified.to_json(value))
    assert fast == encode_all(cases)
    assert 0.3 < sum(isinstance(outcome, bytes) for outcome in fast) / len(fast) < 0.8


@pytest.mark.parametrize("restored", [{0, 1}, {0, 2}, {0, True}, {False, True}, {0.0, 1.0}, frozenset({0, 1}), set()])
def test_sets_are_compared_exactly(restored) -> None:
    for original in ({0, 1}, {False, 1}):
        assert unchanged.find_change(original, restored) == unchanged.find_difference(original, restored)


@dataclass
class Point:
    x: object


SIMILAR_VALUES = [
    [1, 1.0, True, 2, None],
    [0.0, -0.0, 0.5],
    [Decimal("1.0"), Decimal("1.00")],
    [UUID(int=1), UUID(int=2)],
    [NOW, NOW.replace(tzinfo=None), NOW.astimezone(timezone(timedelta(hours=1))), NOW + timedelta(1)],
    [[1], [True], [1, 1], [], (1,)],
    [{"a": 1, "b": 1}, {"b": 1, "a": 1}, {"a": 1, "b": 1.0}, {"a": 1}],
    [Cat(), Cat(lives=1), Dog()],
    [Cached(), Cached().hit()],
    [Point(1), Point(True)],
]


@pytest.mark.parametrize("values", SIMILAR_VALUES)
def test_long_lists_are_compared_exactly(values) -> None:
    for original, restored in itertools.product(values, repeat=2):
        originals, copies = [original] * 20, [*(copy.deepcopy(original) for _ in range(19)), restored]
        assert unchanged.find_change(originals, copies) == unchanged.find_difference(originals, copies)


def test_items_do_not_move_between_lists() -> None:
    assert unchanged.find_change([[1, 1], []] * 10, [[1], [1]] * 10) is not None


@pytest.mark.parametrize(
    ("last", "location"),
    [("[1]", "[1]"), ('[1,"a",2]', "[1]"), ('["1","a"]', "[1][0]"), ("[1,null]", "[1][1]"), ('"ab"', "[1]")],
)
def test_each_tuple_of_a_list_is_validated(last, location) -> None:
    hint = list[tuple[int, str]]
    assert JsonCodec().decode(b'[[0,""],[1,"a"]]', "application/json", hint) == [(0, ""), (1, "a")]
    with pytest.raises(InvalidRequest) as raised:
        JsonCodec().decode(f'[[0,""],{last}]'.encode(), "application/json", hint)
    assert raised.value.detail["location"] == location


def test_models_that_refer_to_each_other_are_rejected() -> None:
    class Node(BaseModel):
        links: list[Any] = Field(default_factory=list)

    root = Node()
    root.links = [Node.model_construct(links=[root]) for _ in range(100)]
    with pytest.raises(InvalidRequest):
        JsonCodec().encode(root.links, list[Node])
