"""Tests that every command escapes user-supplied text on a terminal, in a pipe, and in JSON and YAML."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from tests.unit.cli.fake import FACTS, ID, NOW, FakeClient, FakeEvents, make_task, run
from tq.client.models import Explanation, FailureGroup, Job, Page, QueueInfo, TaskEvent, WorkerInfo
from tq.errors import InvalidState

BAD = "a\x1b[31mb\rc\x9bd\u202ee\x07f\x7fg\nstate\tdead"
"""Text that sets a colour, moves the cursor, reverses the text direction, rings the bell and imitates a field."""
UNSEEN = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]")

WORKER = WorkerInfo(ID, BAD, (BAD,), (BAD,), 2, 1.5, 2.5, False, {"host": BAD}, {"cpu_percent": 1.0})
DEAD = make_task(
    type=BAD,
    queue=BAD,
    tags=(BAD,),
    headers={BAD: BAD},
    payload=BAD.encode(),
    state="dead",
    worker=BAD,
    reason=BAD,
    error=(BAD, BAD, BAD),
)
HISTORY = [{"attempt": 1, "outcome": "failed", "worker": BAD, "started_at": 1.0, "ended_at": 2.0, "error": [BAD, BAD]}]
ANSWERS: dict[str, Any] = {
    "get": DEAD,
    "wait": DEAD,
    "list": Page([DEAD], None),
    "list_all": [DEAD],
    "explain": Explanation(f"dead: {BAD}", {**FACTS, "state": "dead", "worker": BAD, "queue": BAD, "history": HISTORY}),
    "queues": [QueueInfo(BAD, pending={"low": 1, "normal": 2, "high": 5}, running=3)],
    "workers": [WORKER],
    "failures": [FailureGroup(BAD, BAD, BAD, BAD, 2, 1, NOW - 60, NOW, BAD, ID)],
    "jobs": [Job(ID, "cancel", 5, 6, False, by=BAD, filter={"queue": BAD}, started_at=NOW)],
}
COMMANDS = [
    ["list"],
    ["status", ID],
    ["status", ID, "--verbose"],
    ["explain", ID],
    ["queues"],
    ["queue-depth"],
    ["workers"],
    ["failures"],
    ["jobs"],
    ["events", "--limit", "1"],
]


def answers() -> dict[str, Any]:
    return {
        **ANSWERS,
        "events": lambda *_a, **_k: FakeEvents([TaskEvent(9, 0, "failed", ID, NOW, BAD, BAD, 1, [BAD, BAD])]),
    }


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("terminal", [True, False], ids=["terminal", "pipe"])
def test_text_cannot_move_the_cursor_or_forge_a_field(command: list[str], terminal: bool) -> None:
    result = run(FakeClient(**answers()), *command, terminal=terminal)
    assert result.exit_code == 0
    assert UNSEEN.findall(result.output) == []
    if command[0] == "status" and "--verbose" not in command:
        assert [line for line in result.stdout.splitlines() if line.startswith("state")] == [
            "state       dead" if terminal else "state\tdead"
        ], "only the real state line is printed"


@pytest.mark.parametrize("command", COMMANDS[:-1], ids=" ".join)
@pytest.mark.parametrize("form", ["json", "yaml"])
def test_json_and_yaml_escape_text_without_changing_it(command: list[str], form: str) -> None:
    text = run(FakeClient(**answers()), *command, "-o", form).stdout
    assert UNSEEN.findall(text) == []
    document = json.loads(text) if form == "json" else yaml.safe_load(text)
    assert any(BAD in text for text in texts(document))


def texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, (list, dict)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from texts(item)


def test_error_messages_are_escaped() -> None:
    result = run(FakeClient(get=InvalidState(f"the queue {BAD} is away")), "status", ID)
    assert UNSEEN.findall(result.output) == []
