"""Decoding of tasks sent through the Celery transport, from both well-formed and malformed messages."""

import json
import pickle
from typing import Any

import pytest
from celery import chain
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.client.celery_payloads import CELERY, ID, payload
from tests.unit.client.fake_broker import FakeBroker
from tq import Client, limits
from tq.client.decode import PREVIEW_CHARS_MAX, preview_arguments
from tq.contrib.automatic import celery_messages
from tq.contrib.celery_transport.messages import decode_message
from tq.errors import PermissionDenied, to_wire
from tq.protocol import messages as m


@pytest.mark.parametrize(
    ("args", "kwargs", "written"),
    [
        ((20, 22), {}, "20, 22"),
        ((1,), {"to": "ana"}, "1, to='ana'"),
        ((), {"a": {"b": 1, "c": "x: y"}, "d": [1, 2], "e f": None}, "a={'b': 1, 'c': 'x: y'}, d=[1, 2], 'e f': None"),
        ((), {"a": "it's, 'b': 1", "b": '"'}, r"""a='it\'s, \'b\': 1', b='"'"""),
        ((), {}, ""),
    ],
)
def test_arguments_are_formatted_like_a_call(args: Any, kwargs: Any, written: str) -> None:
    data = payload(args, kwargs)
    task = celery_messages.parse_task(data, "of tq")
    assert task is not None
    assert (task.id, task.arguments, preview_arguments(data)) == (ID, written, written)


def test_hidden_arguments_stay_hidden() -> None:
    data = payload(("secret",), {"pin": 1234}, argsrepr="('***',)", kwargsrepr="{'pin': '***'}")
    assert preview_arguments(data) == "'***', pin='***'"


def test_workflow_position_is_decoded() -> None:
    after = chain(CELERY.signature("b", (1,)).set(task_id="of b"), CELERY.signature("c").set(task_id="of c"))
    body = CELERY.signature("total").set(task_id="of total")
    data = payload(group_id="g", parent_id="p", root_id="r", retries=2, chain=list(after.tasks)[::-1], chord=body)
    task = celery_messages.parse_task(data, "of tq")
    assert task is not None
    assert (task.retries, task.parent, task.root, task.group) == (2, "p", "r", "g")
    assert (task.chord, task.chain) == (("total", "of total"), (("b", "of b"), ("c", "of c")))


def test_only_headers_of_large_or_pickled_messages_are_read() -> None:
    long = payload(("x" * celery_messages.READ_BYTES_MAX,), retries=1, chord=CELERY.signature("total"))
    task = celery_messages.parse_task(long, "of tq")
    assert task is not None
    assert (task.retries, task.chord) == (1, None)
    assert preview_arguments(long[: limits.LIST_PAYLOAD_BYTES_MAX]).startswith("'xxx")
    message = json.loads(payload((1, 2))) | {"body": pickle.dumps(Trap()).decode("latin-1")}
    task = celery_messages.parse_task(json.dumps(message).encode(), "of tq")
    assert task is not None
    assert task.arguments == "1, 2"


class Trap:
    def __reduce__(self) -> Any:
        return pytest.fail, ("it was loaded",)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=6,
)


@given(st.dictionaries(st.sampled_from([*json.loads(payload())["headers"]]), JSON), JSON, JSON, st.integers(0, 400))
def test_malformed_messages_are_tolerated(headers: dict[str, Any], then: Any, note: Any, cut: int) -> None:
    """Nothing is raised, and all decoded strings are valid Unicode."""
    message = {
        "headers": {"lang": "py", "task": "t", **headers},
        "body": json.dumps([[], {}, {"chain": then, "chord": note}]),
    }
    for written in (message, {"body": json.dumps(then), **message}, {"headers": then}):
        data = json.dumps(written).encode()
        for part in (data, data[:-cut]):
            preview_arguments(part).encode()
            celery_messages.extract_arguments(part)
            task = celery_messages.parse_task(part, ID)
            if task is not None:
                repr(celery_messages.with_state(task, json.dumps({"status": then, "result": note}).encode())).encode()
    assert celery_messages.with_state(celery_messages.CeleryTask(ID), b'{"status": "SUCCESS", ')[0].state == "SUCCESS"


def test_preview_of_other_payloads() -> None:
    assert preview_arguments(b'{"to": "ana", "urgent": true, "n": null}') == "to='ana', urgent=True, n=None"
    assert preview_arguments(b'["a",\n 1]') == '["a", 1]'
    assert preview_arguments(b"as it\nis") == "as it is"
    assert preview_arguments(b"\xff\0") == preview_arguments(b"") == preview_arguments(b"{}") == ""
    long = preview_arguments(json.dumps({"to": "ä" * 5_000}).encode())
    assert (len(long), long[-1]) == (PREVIEW_CHARS_MAX, "…")
    key = "tq_0123456789ab_" + "x" * 43
    assert "xxx" not in preview_arguments(json.dumps({"key": key}).encode())


@pytest.mark.parametrize("data", [b"\xff\xfe1\x00", "[1]".encode("utf-32"), b'"\xed\xa0\x80"'])
def test_preview_of_json_that_is_not_utf8_is_empty(data: bytes) -> None:
    assert preview_arguments(data) == ""


def test_resubmission_is_detached_from_its_workflow() -> None:
    data = payload((1, 2), group_id="g", parent_id="p", retries=2, chord=CELERY.signature("total"))
    assert json.loads(celery_messages.extract_arguments(data) or b"") == {"args": [1, 2], "kwargs": {}}
    resubmission = celery_messages.build_resubmission(data, b'{"args": [5], "kwargs": {"y": 6}}')
    task = celery_messages.parse_task(resubmission, "another")
    assert task == celery_messages.CeleryTask("another", "5, y=6")
    assert decode_message(resubmission, "another")["headers"]["id"] == "another"
    for wrong in (b"", b"[]", b'{"args": []}', b'{"args": {}, "kwargs": []}', b'{"args": 1, "kwargs": {}}'):
        with pytest.raises(ValueError):
            celery_messages.build_resubmission(data, wrong)


# ---- Through a broker --------------------------------------------------------------------------------


TASK = {"id": bytes(16), "type": "shop.add", "queue": "celery", "state": "completed", "priority": 150}


def test_result_comes_from_celerys_backend() -> None:
    note: bytes | None = b'{"status": "SUCCESS", "result": 42, "traceback": null}'

    def answer(request: Any) -> m.Message:
        if isinstance(request, m.GetTask):
            return m.GetReply(request.rid, 1, {**TASK, "payload": payload((20, 22)), "result": None})
        assert request.keys == [f"celery-task-meta-{ID}"]
        if note is None:
            return m.ErrorReply(request.rid, to_wire(PermissionDenied("not for this key")))
        return m.GetKeyValuesReply(request.rid, 1, [note])

    with FakeBroker(answer) as broker, Client(broker.address) as client:
        info = client.get(bytes(16))
        assert (info.result, info.result_content_type, info.arguments) == (b"42", "application/json", "20, 22")
        assert info.celery is not None
        assert info.celery.state == "SUCCESS"
        note = None
        info = client.get(bytes(16))
        assert info.celery is not None
        assert (info.result, info.celery.state) == (None, None)


def test_list_includes_arguments_on_request() -> None:
    requests = []

    def answer(request: Any) -> m.Message:
        requests.append(request.payload_bytes)
        start = {"payload_start": payload((20, 22))} if request.payload_bytes else {}
        return m.ListReply(request.rid, 1, [{**TASK, **start}], None)

    with FakeBroker(answer) as broker, Client(broker.address) as client:
        assert [task.arguments for task in client.list(arguments=True).tasks] == ["20, 22"]
        assert [task.arguments for task in client.list().tasks] == [None]
    assert requests == [4096, 0]
