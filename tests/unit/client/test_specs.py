"""The wire format of a ``TaskSpec``, read back with the broker's parser."""

import datetime
import pickle
from fractions import Fraction
from numbers import Integral
from typing import Any

import attrs
import pytest

from tq.client.specs import (
    CONTENT_TYPE_DEFAULT,
    After,
    Debounce,
    Priority,
    Retry,
    SpecTemplate,
    TaskSpec,
    Unique,
    encode,
)
from tq.errors import InvalidRequest
from tq.model import cbor
from tq.model import task_spec as wire
from tq.model.task_options import FIELDS, Duration, Text
from tq.model.task_spec import Spec, parse

ID = b"i" * 16


class ForeignInteger:
    """An integer type from another library, such as NumPy."""

    def __int__(self) -> int:
        return 7


Integral.register(ForeignInteger)


def read(**fields: Any) -> Spec:
    return parse(encode(TaskSpec(**{"type": "echo", **fields}), ID))


def test_task_without_options_has_the_shortest_encoding() -> None:
    assert cbor.loads(encode(TaskSpec("echo", b"x"), ID)) == [ID, "echo", b"x"]
    assert cbor.loads(encode(TaskSpec("echo", b"x", "mail", 7), ID)) == [ID, "echo", b"x", "mail", 7]


def test_defaults_match_the_wire_defaults() -> None:
    assert read() == Spec(ID, "echo", b"")
    assert Spec(ID, "echo", b"").content_type == CONTENT_TYPE_DEFAULT


FIELD_CASES: list[tuple[dict[str, Any], dict[str, Any]]] = [
    ({"queue": "mail"}, {"queue": "mail"}),
    ({"priority": Priority.HIGH}, {"priority": 225}),
    ({"delay": 1.5}, {"delay_ms": 1500}),
    ({"not_before": 1e9}, {"not_before_ms": 1_000_000_000_000}),
    (
        {"not_before": datetime.datetime(2001, 9, 9, 1, 46, 40, tzinfo=datetime.UTC)},
        {"not_before_ms": 1_000_000_000_000},
    ),
    ({"expires_in": 60}, {"expires_in_ms": 60_000}),
    ({"expires_in": Fraction(5, 2), "priority": ForeignInteger()}, {"expires_in_ms": 2_500, "priority": 7}),
    ({"timeout": 0.25}, {"timeout_ms": 250}),
    ({"deadline": 3600}, {"deadline_ms": 3_600_000}),
    ({"retry": Retry(max_attempts=8)}, {"retry": wire.Retry(attempts_max=8)}),
    ({"retry": Retry(3, 0.1, 1.5, 9, 0)}, {"retry": wire.Retry(3, 100, 1500, 9000, 0)}),
    ({"unique": "k"}, {"unique": ("k", wire.UNIQUE_RUNNING)}),
    ({"unique": Unique("k", during="pending")}, {"unique": ("k", wire.UNIQUE_PENDING)}),
    ({"unique": Debounce("k", 5)}, {"debounce": ("k", 5_000, 0)}),
    ({"unique": Debounce("k", 0.5, at_most=60)}, {"debounce": ("k", 500, 60_000)}),
    ({"unique": Unique("k", seconds=60)}, {"unique": ("k", wire.UNIQUE_RUNNING), "unique_ms": 60_000}),
    ({"idempotency_key": "k"}, {"idempotency_key": "k"}),
    ({"tags": ["a", "b"]}, {"tags": ("a", "b")}),
    ({"headers": {"b": "2", "a": "1"}}, {"headers": (("a", "1"), ("b", "2"))}),
    ({"content_type": "text/plain"}, {"content_type": "text/plain"}),
    ({"result_ttl": 5}, {"result_ttl_ms": 5000}),
    ({"depends_on": [b"b" * 16, After(ID, on="failure")]}, {"depends_on": ((b"b" * 16, 0), (ID, 1))}),
    ({"payload": bytearray(b"p")}, {"payload": b"p"}),
    ({"order_key": "k"}, {"order_key": "k"}),
    ({"fair_key": "k"}, {"fair_key": "k"}),
    ({"concurrency_key": "k"}, {"concurrency_key": ("k", 0)}),
    ({"concurrency_key": "k", "concurrency": 5}, {"concurrency_key": ("k", 5)}),
    ({"rate_key": "k"}, {"rate_key": ("k", "")}),
    ({"rate_key": "k", "rate": "60/min"}, {"rate_key": ("k", "60/m")}),
    ({"limits": [("user", "ana", 1), ("api", None, 3)]}, {"limits": (("api", None, 3), ("user", "ana", 1))}),
    ({"promise": True}, {"promise": True}),
    ({"kept_for": ID}, {"kept_for": ID}),
    ({"owner": 7, "tags": ["a"]}, {"tags": ("a", "tq-owner:7")}),
    *(({field.name: "k"}, {field.name: "k"}) for field in FIELDS if isinstance(field.form, Text)),
    *(({field.name: 1.5}, {f"{field.name}_ms": 1500}) for field in FIELDS if isinstance(field.form, Duration)),
]
"""Pairs of ``TaskSpec`` arguments and the fields that the broker parses from them."""


@pytest.mark.parametrize(
    ("fields", "expected"), FIELD_CASES, ids=lambda value: ",".join(value) if isinstance(value, dict) else None
)
def test_each_field_is_encoded(fields: dict[str, Any], expected: dict[str, Any]) -> None:
    assert read(**fields) == Spec(ID, "echo", expected.get("payload", b""))._replace(**expected)


def test_cases_cover_every_field() -> None:
    covered = {name for fields, _ in FIELD_CASES for name in fields}
    assert covered | {"type", "id"} == {field.name for field in attrs.fields(TaskSpec)}


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"payload": "text"}, "payload"),
        ({"type": 5}, "type"),
        ({"queue": b"q"}, "queue"),
        ({"priority": 1.5}, "priority"),
        ({"priority": True}, "priority"),
        ({"delay": "5"}, "delay"),
        ({"delay": float("nan")}, "delay"),
        ({"timeout": float("inf")}, "timeout"),
        ({"not_before": datetime.datetime(2001, 1, 1)}, "not_before"),
        ({"tags": "abc"}, "tags"),
        ({"tags": [1]}, "tags"),
        ({"headers": {"a": 1}}, "headers"),
        ({"unique": Unique("k", during="always")}, "unique.during"),  # type: ignore[arg-type]
        ({"retry": Retry(max_attempts=2.5)}, "retry.max_attempts"),  # type: ignore[arg-type]
        ({"idempotency_key": 5.0}, "idempotency_key"),
    ],
)
def test_unencodable_field_is_rejected_by_name(fields: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        read(**fields)
    assert caught.value.detail["field"] == field


def test_limits_are_left_to_the_broker() -> None:
    raw = encode(TaskSpec("echo", priority=999), ID)
    with pytest.raises(InvalidRequest, match="priority"):
        parse(raw)


@pytest.mark.parametrize("size", [0, 100, 70_000])
def test_json_fast_path_matches_the_general_encoding(size: int) -> None:
    task = TaskSpec("t", b"p" * size, queue="q", priority=7, content_type="application/json")
    assert encode(task, bytes(16)) == cbor.dumps([bytes(16), "t", b"p" * size, "q", 7, {1: "application/json"}])
    assert parse(encode(task, bytes(16))).content_type == "application/json"
    with pytest.raises(InvalidRequest, match="priority"):
        encode(TaskSpec("t", priority=True, content_type="application/json"), bytes(16))
    with pytest.raises(InvalidRequest, match="queue"):
        encode(TaskSpec("t", queue=b"q", content_type="application/json"), bytes(16))  # type: ignore[arg-type]


# ---- Templates ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("payload", [b"", b"p", b"p" * 24, b"p" * 300, b"p" * 70_000, bytearray(b"b")], ids=len)
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"type": "t" * 30},
        {"queue": "q"},
        {"priority": 3},
        {"content_type": wire.JSON},
        {"content_type": wire.JSON, "timeout": 5, "tags": ("a",), "headers": {"h": "v"}, "retry": Retry(3)},
    ],
    ids=",".join,
)
def test_template_gives_equal_specs_and_bytes(fields: dict[str, Any], payload: bytes) -> None:
    fields = {"type": "t", **fields}
    plain = TaskSpec(**fields, payload=payload)
    template = SpecTemplate(TaskSpec(**fields))
    from_template = template.spec(payload)
    assert from_template == plain
    assert repr(from_template) == repr(plain)
    other = bytes(range(16))
    assert (encode(from_template, ID), encode(from_template, other)) == (encode(plain, ID), encode(plain, other))
    assert encode(template.spec(b"other"), ID) == encode(attrs.evolve(plain, payload=b"other"), ID)


def test_spec_from_a_template_can_be_evolved() -> None:
    from_template = SpecTemplate(TaskSpec("t", content_type=wire.JSON)).spec(b"p")
    changed = attrs.evolve(from_template, queue="other")
    assert parse(encode(changed, ID)).queue == "other"
    assert changed == TaskSpec("t", b"p", queue="other", content_type=wire.JSON)


def test_template_follows_headers_that_are_changed_in_place() -> None:
    template = SpecTemplate(TaskSpec("t", headers={}))
    for added in ({}, {"trace": "1"}, {"trace": "1"}, {"trace": "2"}, {}):
        spec: Any = template.spec(b"")
        spec.headers.update(added)
        assert dict(parse(encode(spec, ID)).headers) == added


@pytest.mark.parametrize("view", [lambda ids: ids, dict.keys, dict.values], ids=["dict", "keys", "values"])
def test_template_follows_any_collection_of_dependencies(view: Any) -> None:
    ids: dict[bytes, bytes] = {}
    template = SpecTemplate(TaskSpec("t", depends_on=view(ids)))
    assert not parse(encode(template.spec(b""), ID)).depends_on
    ids[ID] = ID
    assert len(parse(encode(template.spec(b""), ID)).depends_on) == 1


def test_template_follows_a_list_of_dependencies() -> None:
    ids: list[bytes] = []
    template = SpecTemplate(TaskSpec("t", depends_on=ids))
    for count in range(3):
        assert len(parse(encode(template.spec(b""), ID)).depends_on) == count
        ids.append(bytes([count]) * 16)


def test_template_gives_every_task_the_dependencies_of_an_iterator() -> None:
    template = SpecTemplate(TaskSpec("t", depends_on=iter([ID])))
    assert [len(parse(encode(template.spec(b""), ID)).depends_on) for _ in range(2)] == [1, 1]


def test_pickle_without_a_newer_field_can_be_encoded() -> None:
    old = TaskSpec("t", tags=["a"])
    del vars(old)["owner"]
    assert encode(pickle.loads(pickle.dumps(old)), ID) == encode(TaskSpec("t", tags=["a"]), ID)


def test_unencodable_template_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="delay"):
        encode(SpecTemplate(TaskSpec("t", delay="x")).spec(b""), ID)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="payload"):
        encode(SpecTemplate(TaskSpec("t")).spec("text"), ID)  # type: ignore[arg-type]
