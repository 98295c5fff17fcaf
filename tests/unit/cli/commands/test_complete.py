"""Tests for ``tq complete``."""

import json

import pytest

from tests.unit.cli.fake import ID, FakeClient, run
from tq import Settled

JSON = {"content_type": "application/json"}


@pytest.mark.parametrize(
    ("typed", "sent"), [(["true"], b"true"), (['{"a": 1}'], b'{"a":1}'), ([], b"null"), (['"yes"'], b'"yes"')]
)
def test_complete_sends_the_json_value(typed: list[str], sent: bytes) -> None:
    client = FakeClient()
    result = run(client, "complete", ID, *typed)
    assert (result.exit_code, result.stdout) == (0, "completed\n")
    assert client.requests == [("settle", (ID, sent), {**JSON, "error": None})]
    assert json.loads(run(client, "complete", ID, "1", "-o", "json").stdout) == {
        "id": ID,
        "state": "completed",
        "new": True,
        "was_awaited": True,
    }


def test_error_option_fails_the_promise() -> None:
    client = FakeClient()
    assert run(client, "complete", ID, "--error", "lost").stdout == "dead\n"
    assert client.requests == [("settle", (ID, b""), {**JSON, "error": "lost"})]


def test_complete_warns_if_no_task_was_waiting() -> None:
    result = run(FakeClient(settle=Settled(is_new=True, was_awaited=False)), "complete", ID, "true")
    assert (result.exit_code, result.stdout) == (0, "completed\n")
    assert "warning" in result.stderr


def test_invalid_json_is_not_sent() -> None:
    client = FakeClient()
    result = run(client, "complete", ID, "yes")
    assert result.exit_code == 2
    assert "double quotes" in result.stderr
    assert client.requests == []
