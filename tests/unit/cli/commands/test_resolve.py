"""Tests for ``tq resolve``, and for how ``tq explain`` and ``tq status`` show paused tasks and running steps."""

import json

import attrs
import pytest

from tests.unit.cli.fake import ID, FakeClient, run
from tq import DivergenceInfo, DurablePage, Resolved, RunningStep, StepPage, TaskInfo
from tq.diagnosis.tasks import suggest_next_steps
from tq.model.divergence import ACTIONS

DIVERGENCE = DivergenceInfo(1, "charge", ("pay",), "blocked", message="the code called `pay` instead")
PAUSED = TaskInfo(ID, "bill", "default", "waiting", 150, reason="diverged", divergence=DIVERGENCE)


def test_options_are_passed_on_and_rejected_tasks_fail_the_command() -> None:
    client = FakeClient(resolve=Resolved([ID], {"other": "it is not paused"}))
    result = run(client, "resolve", ID, "run-new", "--call", "pay", "--position", "1", "--all", "--allow-repeat")
    assert (result.exit_code, result.stdout) == (1, f"{ID}\n")
    options = {"call": "pay", "position": 1, "all_alike": True, "allow_repeat": True}
    assert client.requests == [("resolve", (ID, "run-new"), options)]


@pytest.mark.parametrize("arguments", [[ID], [ID, "ignore"], ["--all"]])
def test_missing_or_unknown_action_is_rejected(arguments: list[str]) -> None:
    client = FakeClient()
    assert (run(client, "resolve", *arguments).exit_code, client.requests) == (2, [])


def test_paused_tasks_are_listed_by_divergence() -> None:
    later = attrs.evolve(PAUSED, divergence=attrs.evolve(DIVERGENCE, position=7))
    client = FakeClient(durable_tasks=DurablePage([attrs.evolve(PAUSED, type="refund"), PAUSED, later], None))
    rows = json.loads(run(client, "resolve", "-o", "json").stdout)
    assert [(row["type"], row["tasks"]) for row in rows] == [("bill", 2), ("refund", 1)]


def test_explain_offers_every_resolution() -> None:
    advice = " ".join(suggest_next_steps({"id": ID, "state": "waiting", "divergence": attrs.asdict(DIVERGENCE)}))
    assert [action for action in ACTIONS if f"`tq resolve {ID} {action}`" not in advice] == []


def test_status_shows_the_divergence_and_running_steps() -> None:
    info = attrs.evolve(PAUSED, running_steps=(RunningStep("call_warehouse", 1.0),))
    output = run(FakeClient(get=info, steps=StepPage([], None)), "status", ID).stdout
    assert DIVERGENCE.message in output
    assert "call_warehouse" in output


def test_tasks_that_errors_have_paused_are_listed_by_class_and_location() -> None:
    details = ["KeyError at shop.py:7: 'ana'", "KeyError at shop.py:7: 'bo'", "NameError at shop.py:9: amuont"]
    tasks = [attrs.evolve(PAUSED, divergence=DivergenceInfo(1, "charge", (), "error", 0, text)) for text in details]
    rows = run(FakeClient(durable_tasks=DurablePage(tasks, None)), "resolve").stdout.splitlines()[-2:]
    assert [detail in row for detail, row in zip(details[1:], rows, strict=True)] == [True, True]
