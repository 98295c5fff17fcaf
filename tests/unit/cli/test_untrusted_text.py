"""Names, messages and results cannot forge fields in a pipe or control a terminal."""

from types import SimpleNamespace

import pytest

from tests.unit.cli.fake import ID, NOW, FakeClient, FakeEvents, make_task, run
from tq.client.models import Attempt, TaskEvent
from tq.client.operations.steps import StepInfo, StepPage

HOSTILE = "x\nforged\tfield\rforged\u2028forged\x1b]0;title\x07\x1b[8m\x9b2J"


def client_with(text: str) -> FakeClient:
    error = (text, text, f"Traceback\n{text}")
    attempt = Attempt("failed", 1, 2048, NOW - 50, NOW - 40, text, error)
    info = make_task(
        state="dead", type=text, queue=text, worker=text, payload=text.encode(), error=error, history=(attempt,)
    )
    events = [
        TaskEvent(9, 0, "failed", id=ID, time=1.5, queue=text, type=text, fence=7, extra=[text, text]),
        TaskEvent(10, 0, "queue_paused", id=ID, time=1.5, queue=text, type=text, fence=0, extra=[text, text]),
    ]
    facts = {
        "id": ID,
        "state": "pending",
        "type": text,
        "queue": text,
        "arguments": text,
        "paused": True,
        "history": [],
    }
    return FakeClient(
        get=info,
        steps=StepPage([StepInfo("1", "step", text, NOW - 9.0, NOW - 8.0, "failed", error=error)], None),
        events=FakeEvents(events),
        explain=SimpleNamespace(why=f"pending: {text}", facts=facts, causes=[]),
    )


COMMANDS = pytest.mark.parametrize("arguments", [("status", ID, "-v"), ("events", "--limit", "2"), ("explain", ID)])


@COMMANDS
def test_text_cannot_add_lines_or_fields_in_a_pipe(arguments: tuple[str, ...]) -> None:
    def shape(text: str) -> list[int]:
        result = run(client_with(text), *arguments)
        assert result.exit_code == 0, result.output
        return [line.count("\t") for line in result.stdout.splitlines() if not line.startswith("  | ")]

    assert shape(HOSTILE) == shape("plain")


@COMMANDS
def test_text_cannot_control_a_terminal(arguments: tuple[str, ...]) -> None:
    shown = run(client_with(HOSTILE), *arguments, terminal=True, size=(500, 50)).stdout
    assert "title" in shown
    assert [code for code in ("\x1b]", "\x1b[8m", "\x07", "\x9b", "\r") if code in shown] == []
