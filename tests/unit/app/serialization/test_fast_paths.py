"""The fast paths of ``JsonCodec`` accept the same values as the general code, and write the same bytes."""

import itertools
import json

import pytest

from tests.support.json_forms import json_codec
from tests.unit.app.serialization.random_values import random_case
from tq import InvalidRequest
from tq.app.serialization import converters, layouts, model_defaults, pydantic_models, typed_json, unchanged
from tq.app.serialization.nested_values import replace_children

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


def test_fast_paths_change_no_outcome(monkeypatch):
    cases = list(map(random_case, SEEDS))
    fast = encode_all(cases)
    monkeypatch.setattr(unchanged, "is_unchanged", lambda _original, _restored: False)
    monkeypatch.setattr(model_defaults, "_mark", mark_every_model)
    monkeypatch.setattr(pydantic_models, "_to_text", json.dumps)
    monkeypatch.setattr(converters.Converter, "can_read", lambda _converter, _data: True)
    monkeypatch.setattr(typed_json.PlainFirstConverter, "to_json", lambda self, value: self._verified.to_json(value))
    assert fast == encode_all(cases)
    assert 0.3 < sum(isinstance(outcome, bytes) for outcome in fast) / len(fast) < 0.8


@pytest.mark.parametrize("restored", [{0, 1}, {0, 2}, {0, True}, {False, True}, {0.0, 1.0}, frozenset({0, 1}), set()])
def test_sets_are_compared_exactly(restored) -> None:
    for original in ({0, 1}, {False, 1}):
        assert unchanged.find_change(original, restored) == unchanged.find_difference(original, restored)
