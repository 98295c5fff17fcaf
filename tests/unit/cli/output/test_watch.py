"""Tests for ``--watch``, which works the same way in every command."""

import json
from typing import Any

import pytest
from typer.testing import Result

from tests.unit.cli.fake import FakeClient, make_task, run
from tq.cli.console import wrap_text
from tq.client.models import Page, QueueInfo
from tq.errors import BrokerUnavailable

COMMANDS = {
    "list": "list",
    "queues": "queues",
    "queue-depth": "queues",
    "workers": "workers",
    "stats": "stats",
    "failures": "failures",
    "cluster-status": "cluster_status",
}
"""The client method that each command polls."""


def run_watch(
    command: str, *args: str, answers: list[Any] | None = None, refreshes: int = 3, **how: Any
) -> tuple[Result, list[float]]:
    """Run a command and press Ctrl-C after ``refreshes`` refreshes.

    ``answers`` are the polled method's successive responses. Exceptions are raised, and the last item is repeated.
    """
    paused: list[float] = []
    client = FakeClient()
    if answers is not None:
        left = list(answers)

        def answer(**_fields: Any) -> Any:
            response = left.pop(0) if len(left) > 1 else left[0]
            if isinstance(response, Exception):
                raise response
            return response

        client.responses[COMMANDS[command]] = answer

    def pause(seconds: float) -> None:
        paused.append(seconds)
        if len(paused) == refreshes:
            raise KeyboardInterrupt

    return run(client, command, *args, pause=pause, **how), paused


@pytest.mark.parametrize("command", COMMANDS)
def test_json_has_one_line_per_refresh(command: str) -> None:
    result, paused = run_watch(command, "--watch", "--output", "json")
    assert len([json.loads(line) for line in result.stdout.splitlines()]) == 3
    assert paused == [1.0] * 3
    assert result.exit_code == 130


@pytest.mark.parametrize("command", COMMANDS)
def test_unreachable_broker_is_reported_and_retried(command: str) -> None:
    defaults = FakeClient().responses[COMMANDS[command]]
    result, _paused = run_watch(
        command, "-w", "-o", "json", answers=[defaults, BrokerUnavailable("no broker answers"), defaults]
    )
    assert len(result.stdout.splitlines()) == 2
    assert "tq: no broker answers" in result.stderr


def test_every_sets_the_interval_and_implies_watch() -> None:
    assert run_watch("queues", "--every", "5s", "-o", "json")[1] == [5.0] * 3
    assert run_watch("queues", "--watch", "--every", "1m", "-o", "json")[1] == [60.0] * 3
    for wrong in ("0", "soon"):
        result, _paused = run_watch("queues", "--every", wrong)
        assert result.exit_code == 2
        assert "--every" in result.stderr


def test_terminal_is_redrawn() -> None:
    result, _paused = run_watch("queues", "--watch", terminal=True)
    assert result.stdout.count("\x1b[H\x1b[2J") == 3
    assert result.stdout.count("every 1s, at 13:46:40 UTC") == 3


def test_output_fits_the_terminals_height() -> None:
    many = Page([make_task() for _ in range(100)], None)
    result, _paused = run_watch("list", "--watch", answers=[many], refreshes=1, terminal=True, size=(160, 24))
    assert len(result.stdout.splitlines()) + len(result.stderr.splitlines()) <= 24
    assert "81 more not shown" in result.stderr
    queues = [QueueInfo(f"q{number}", pending={"low": 1}) for number in range(60)]
    result, _paused = run_watch("queue-depth", "--watch", answers=[queues], refreshes=1, terminal=True, size=(100, 24))
    assert len(result.stdout.splitlines()) + len(result.stderr.splitlines()) <= 24


def test_hidden_row_and_column_notes_fit_too() -> None:
    many = Page([make_task() for _ in range(100)], None)
    result, _paused = run_watch("list", "--watch", answers=[many], refreshes=1, terminal=True, size=(40, 12))
    output = [line for text in result.stderr.splitlines() for line in wrap_text(text, 40).splitlines()]
    assert output[0].startswith("95 more not shown")
    assert len(output) > 2  # The note about hidden columns takes at least two lines.
    assert len(result.stdout.splitlines()) + len(output) <= 12
    numbers = {f"n{number}": number for number in range(60)}
    result, _paused = run_watch("stats", "--watch", answers=[numbers], refreshes=1, terminal=True, size=(80, 24))
    assert len(result.stdout.splitlines()) + len(result.stderr.splitlines()) <= 24
    assert "n0    0" in result.stdout
    assert "41 more not shown" in result.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_a_dumb_terminal_gets_no_escape_codes(command: str) -> None:
    result, _paused = run_watch(command, "--watch", refreshes=2, terminal=True, colour=True, term="dumb")
    assert "\x1b" not in result.stdout + result.stderr
    first, second = result.stdout.split("\n\n")
    assert first.splitlines() == second.splitlines()


def test_pipes_get_one_table_or_document_per_refresh() -> None:
    result, _paused = run_watch("queues", "--watch", refreshes=2)
    first, second = result.stdout.split("\n\n")
    assert first.splitlines() == second.splitlines()
    assert run_watch("queues", "--watch", "-o", "yaml")[0].stdout.count("---\n") == 3
