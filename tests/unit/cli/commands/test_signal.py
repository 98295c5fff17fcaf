"""Tests for ``tq signal``."""

import json

from tests.unit.cli.fake import ID, FakeClient, run
from tq import Signalled, TaskSpec, Unique


def test_signal_sends_the_json_value_to_an_id() -> None:
    client = FakeClient(signal=Signalled(ID, is_new=True, has_started=False))
    result = run(client, "signal", ID, "plan", '{"a": 1}')
    assert (result.exit_code, result.stdout) == (0, f"sent to {ID}\n")
    options = {"content_type": "application/json", "idempotency_key": None}
    assert client.requests == [("signal", (ID, "plan", b'{"a":1}'), options)]


def test_signal_by_unique_key_reports_a_repeat() -> None:
    client = FakeClient(signal=Signalled(ID, is_new=False, has_started=False))
    result = run(client, "signal", "--unique", "customer-1", "stop", "--idempotency-key", "k", "-o", "json")
    assert json.loads(result.stdout) == {"id": ID, "is_new": False, "has_started": False}
    options = {"content_type": "application/json", "idempotency_key": "k"}
    assert client.requests == [("signal", (Unique("customer-1"), "stop", b"null"), options)]


def test_signal_with_start_sends_the_task_to_submit() -> None:
    client = FakeClient(signal=Signalled(ID, is_new=True, has_started=True))
    result = run(client, "signal", "cart-ana", "add", "1", "--start", "carts.cart", "--payload", "{}", "-q", "shop")
    assert (result.exit_code, result.stdout) == (0, f"sent to {ID}\n")
    spec = TaskSpec("carts.cart", b"{}", queue="shop", unique="cart-ana")
    assert client.requests[-1][:2] == ("signal", (spec, "add", b"1"))


def test_task_options_without_start_are_rejected() -> None:
    client = FakeClient()
    assert (run(client, "signal", ID, "add", "--payload", "{}").exit_code, client.requests) == (2, [])


def test_content_type_allows_a_payload_that_is_not_json() -> None:
    client = FakeClient(signal=Signalled(ID, is_new=True, has_started=True))
    command = ("signal", "cart-ana", "add", "1", "--start", "carts.cart", "--payload", "a,b", "-q", "shop")
    assert (run(client, *command).exit_code, run(client, *command, "--content-type", "text/csv").exit_code) == (2, 0)
    assert client.requests[-1][1][0] == TaskSpec(
        "carts.cart", b"a,b", content_type="text/csv", queue="shop", unique="cart-ana"
    )
    assert run(client, "signal", ID, "add", "--content-type", "text/csv").exit_code == 2
