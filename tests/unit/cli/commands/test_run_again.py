"""tq run-again: which step is meant."""

from __future__ import annotations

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
    ("typed", "key"), [([], None), (["--from", "charge"], "a" * 32), (["--from", "3"], "c" * 32), (["--from", "send"], "d" * 32), (["--from", "Shop.send"], "d" * 32), (["--from", "b" * 32], "b" * 32), (["--from", "1"], "a" * 32)]
)  # fmt: skip
def test_a_step_is_named_or_counted(typed: list[str], key: str | None) -> None:
    client = FakeClient(steps=StepPage(STEPS, None), run_again=Submitted(RAW_ID))
    result = run(client, "run-again", ID, *typed)
    assert (result.exit_code, result.stdout) == (0, f"{ID}\n")
    assert client.requests[-1] == ("run_again", (ID, key), {})
    assert json.loads(run(client, "run-again", ID, "-o", "json").stdout)["id"] == ID


@pytest.mark.parametrize(
    ("step", "said"), [("load", "position: 2, 3"), ("Shop", "are: charge, load, Shop.send"), ("6", "")]
)
def test_what_is_no_single_step_is_not_sent(step: str, said: str) -> None:
    client = FakeClient(steps=StepPage(STEPS, None))
    result = run(client, "run-again", ID, "--from", step)
    assert result.exit_code == 2
    assert said in " ".join(result.stderr.split())
    assert [verb for verb, *_ in client.requests] == ["steps"]
