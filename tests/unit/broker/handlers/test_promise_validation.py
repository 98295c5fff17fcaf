"""Tests that a promise value of the wrong type is rejected, because only the first completion counts."""

import json
from typing import Any, Literal
from uuid import UUID

import pytest

from tests.unit.app import shapes
from tests.unit.broker.rig import BrokerRig
from tq import App
from tq.broker.handlers.promises import find_violation
from tq.errors import InvalidRequest
from tq.model.enums import PROMISE_SCHEMA_HEADER, Outcome, SettleOutcome
from tq.model.task_spec import JSON, Spec, encode
from tq.protocol import messages as m

YES_NO = {"type": "boolean"}
DELIVERY = {"type": "object", "properties": {"by": {"type": "string"}}, "required": ["by"]}


@pytest.mark.parametrize(
    ("schema", "value", "bound"),
    [
        (YES_NO, "yes", "true or false"),
        (YES_NO, None, "true or false"),
        ({"type": "integer"}, 7.5, "an integer"),
        ({"type": "string"}, 7, "a string in double quotes"),
        (DELIVERY, "ana", "an object"),
        (DELIVERY, {"of": "ana"}, "an object with by"),
    ],
)
def test_violation_describes_the_expected_type(schema: Any, value: Any, bound: str) -> None:
    assert find_violation(schema, value) == bound


@pytest.mark.parametrize(
    "schema",
    [
        None,
        7,
        [],
        {},
        {"type": 7},
        {"type": ["a"]},
        {"type": "date"},
        {"anyOf": [YES_NO]},
        {"type": "object", "required": 7},
        {"type": "object", "required": [7, ["a"]]},
    ],
)
def test_invalid_schema_rejects_nothing(schema: Any) -> None:
    assert find_violation(schema, {"of": "ana"}) is None


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (bool, True),
        (int, True),
        (float, 7),
        (str | None, None),
        (set[int], {1}),
        (dict[int, str], {1: "a"}),
        (Literal["a"], "a"),
        (UUID, UUID(int=1)),
        (shapes.Colour, shapes.Colour.RED),
        (shapes.Level, shapes.Level.LOW),
        (shapes.Node, shapes.Node(1, shapes.Node(2))),
        (shapes.Page[int], shapes.Page(rows=[1])),
    ],
)
def test_serialized_values_match_their_schema(hint: Any, value: Any) -> None:
    promise = App().promise("said", hint)
    schema = dict(promise.question("key").spec().headers or {})[PROMISE_SCHEMA_HEADER]
    assert find_violation(json.loads(schema), json.loads(promise.encoded(value)[1])) is None


def test_promise_stays_open_after_a_rejected_value() -> None:
    peer = BrokerRig().connect()
    requests = encode(
        Spec(b"a" * 16, "allowed", b"", promise=True, headers=((PROMISE_SCHEMA_HEADER, json.dumps(YES_NO)),))
    )
    peer.submit(requests)
    for promise in (b"a" * 16, requests):
        with pytest.raises(InvalidRequest, match="the answer is 'yes': must be true or false"):
            peer.call(m.Settle, promise, [int(Outcome.COMPLETE), [JSON, b'"yes"']])
    assert peer.call(m.Settle, b"a" * 16, [int(Outcome.COMPLETE), [JSON, b"true"]]).outcome == SettleOutcome.APPLIED
