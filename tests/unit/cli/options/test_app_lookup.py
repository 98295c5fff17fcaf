"""Tests for ``tq submit --app``, which takes the queue and parameters from the task's definition."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.cli.fake import FakeClient, run

TASKS = """
from tq import App

app = App()


@app.task(queue="thumbs")
def thumb(name: str) -> str:
    return name
"""
TYPE = "declared_tasks.thumb"


@pytest.fixture(autouse=True)
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "declared_tasks.py").write_text(TASKS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    sys.modules.pop("declared_tasks", None)


@pytest.mark.parametrize("app", ["declared_tasks", "declared_tasks.py:app"])
def test_declared_queue_is_used(app: str) -> None:
    client = FakeClient()
    result = run(client, "submit", "-t", TYPE, "-p", '{"name": "x"}', "--app", app)
    assert result.exit_code == 0
    assert next(fields for method, _args, fields in client.requests if method == "submit")["queue"] == "thumbs"


@pytest.mark.parametrize(
    ("type", "payload", "expected"),
    [
        (TYPE, '{"nam": "x"}', "--payload: declared_tasks.thumb() has no argument 'nam' (its parameters: name)"),
        (TYPE, "{}", "--payload: declared_tasks.thumb() is missing argument 'name'"),
        ("thumb", "{}", "--type: declared_tasks has no task 'thumb'. Did you mean declared_tasks.thumb?"),
    ],
)
def test_invalid_type_or_payload_is_rejected_before_submitting(type: str, payload: str, expected: str) -> None:
    client = FakeClient()
    result = run(client, "submit", "-t", type, "-p", payload, "--app", "declared_tasks")
    assert (result.exit_code, client.requests) == (2, [])
    assert result.stderr.endswith(f"{expected}\n")
