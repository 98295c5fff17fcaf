"""The complete wording of the client's messages. Other tests check exception classes, details and values."""

from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion

from tq import After, InvalidRequest, Retry, TaskSpec
from tq.client.specs import encode

ID = bytes(range(16))

INVALID_OPTIONS: list[tuple[dict[str, Any], str]] = [
    ({"delay": -1}, "delay"),
    ({"timeout": 0}, "timeout"),
    ({"expires_in": 1e9}, "expires_in"),
    ({"not_before": "tomorrow"}, "not_before"),
    ({"retry": 3}, "retry"),
    ({"retry": Retry(max_attempts=0)}, "retry.max_attempts"),
    ({"retry": Retry(jitter=3)}, "retry.jitter"),
    ({"retry": Retry(factor=0.5)}, "retry.factor"),
    ({"unique": 5.0}, "unique"),
    ({"promise": 1}, "promise"),
    ({"concurrency": 5}, "concurrency"),
    ({"concurrency_key": "k", "concurrency": 0}, "concurrency"),
    ({"rate_key": "k", "rate": "often"}, "rate"),
    ({"depends_on": "x"}, "depends_on"),
    ({"depends_on": [5]}, "depends_on"),
    ({"depends_on": [After(ID, on="end")]}, "depends_on.on"),  # type: ignore[arg-type]
]


def test_invalid_options_are_reported_with_the_callers_names_and_units(snapshot: SnapshotAssertion) -> None:
    messages = []
    for options, field in INVALID_OPTIONS:
        with pytest.raises(InvalidRequest) as caught:
            encode(TaskSpec("echo", **options), ID)
        assert caught.value.detail["field"] == field
        messages.append(caught.value.message)
    assert messages == snapshot
