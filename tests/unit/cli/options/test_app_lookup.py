"""tq submit --app: the task's declaration says where it goes and what it takes."""

from __future__ import annotations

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
def test_its_queue_is_used(app: str) -> None:
    client = FakeClient()
    result = run(client, "submit", "-t", TYPE, "-p", '{"name": "x"}', "--app", app)
    assert result.exit_code == 0
    assert next(fields for verb, _args, fields in client.requests if verb == "submit")["queue"] == "thumbs"


@pytest.mark.parametrize(
    ("type", "payload", "says"),
    [
        (TYPE, '{"nam": "x"}', "--payload: declared_tasks.thumb() has no argument 'nam' (its parameters: name)"),
        (TYPE, "{}", "--payload: declared_tasks.thumb() is missing argument 'name'"),
        ("thumb", "{}", "--type: declared_tasks has no task 'thumb'. Did you mean declared_tasks.thumb?"),
    ],
)
def test_what_it_cannot_take_is_refused_before_it_is_submitted(type: str, payload: str, says: str) -> None:
    client = FakeClient()
    result = run(client, "submit", "-t", type, "-p", payload, "--app", "declared_tasks")
    assert (result.exit_code, client.requests) == (2, [])
    assert result.stderr.endswith(f"{says}\n")
