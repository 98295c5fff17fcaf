"""Tests for the step selection of ``tq run-again``."""

import json

import pytest

from tests.unit.cli.fake import ID, RAW_ID, FakeClient, run
from tq.client.models import Submitted
from tq.client.operations.steps import StepInfo, StepPage

STEPS = [
    StepInfo(key * 32, "step", name, 1.0, 2.0)
    for key, name in (("a", "charge"), ("b", "load"), ("c", "load"), ("d", "Shop.send"), ("e", "openai:gpt-4.1"))
]


@pytest.mark.parametrize(
    ("typed", "key"),
    [
        ([], None),
        (["--from", "charge"], "a" * 32),
        (["--from", "3"], "c" * 32),
        (["--from", "send"], "d" * 32),
        (["--from", "Shop.send"], "d" * 32),
        (["--from", "b" * 32], "b" * 32),
        (["--from", "1"], "a" * 32),
    ],
)
def test_step_is_selected_by_name_key_or_position(typed: list[str], key: str | None) -> None:
    client = FakeClient(steps=StepPage(STEPS, None), run_again=Submitted(RAW_ID))
    result = run(client, "run-again", ID, *typed)
    assert (result.exit_code, result.stdout) == (0, f"{ID}\n")
    assert client.requests[-1] == ("run_again", (ID, key), {})
    assert json.loads(run(client, "run-again", ID, "-o", "json").stdout)["id"] == ID


@pytest.mark.parametrize(
    ("step", "expected"), [("load", "position: 2, 3"), ("Shop", "are: charge, load, Shop.send"), ("6", "")]
)
def test_unknown_or_ambiguous_step_is_rejected(step: str, expected: str) -> None:
    client = FakeClient(steps=StepPage(STEPS, None))
    result = run(client, "run-again", ID, "--from", step)
    assert result.exit_code == 2
    assert expected in " ".join(result.stderr.split())
    assert [method for method, *_ in client.requests] == ["steps"]


def test_control_characters_in_step_names_are_escaped() -> None:
    client = FakeClient(steps=StepPage([StepInfo("a" * 32, "step", "search\x1b]0;TITLE\x07", 1.0, 2.0)], None))
    result = run(client, "run-again", ID, "--from", "none")
    assert r"search\x1b]0;TITLE\x07" in result.stderr
