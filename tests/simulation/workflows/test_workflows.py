"""Some random workflows, and tests of their oracle. ``python -m tests.simulation.workflows`` runs more."""

import pytest

from tests.simulation.workflows.cases import Action, Case, generate_basic
from tests.simulation.workflows.evaluation import Evaluation, Outcome
from tests.simulation.workflows.expressions import Call, Chain, Group, Step, chain_of
from tests.simulation.workflows.scenario import play
from tests.simulation.workflows.seeds import check
from tests.simulation.workflows.shrinking import shrink
from tq import WorkflowHandle
from tq.statemachine.tasks import start_times, stopping_holders

SEEDS_PER_TEST = 10


def chord(policy="stop", failures=0):
    members = (chain_of(Call("a", failures=failures)), chain_of(Call("b", seconds=2)))
    return Chain((Step(Group(members, policy)), Step(Call("c"))))


@pytest.mark.parametrize("first_seed", range(0, 100, SEEDS_PER_TEST))
def test_random_workflows_behave_like_plain_python(first_seed):
    for seed in range(first_seed, first_seed + SEEDS_PER_TEST):
        check(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(868, id="members follow a tolerant group that has already failed"),
        pytest.param(3047, id="a keyed step is reused without the group before it"),
        pytest.param(3116, id="a nested group is closed before its retry"),
        pytest.param(5392, id="a completed group contains a tolerated failure"),
        pytest.param(11269, id="a step is still in its cleanup at the retry"),
        pytest.param(22221, id="a member after a tolerant group was cancelled during its first submission"),
        pytest.param(61489, id="a keyed member is reused without the group before it"),
        pytest.param(72376, id="a keyed member was cancelled by the failed attempt that had submitted it"),
    ],
)
def test_rare_cases(seed):
    check(seed, generate_basic)


def test_retry_resumes_a_handler_that_one_cancellation_started_and_another_interrupted():
    check(396971)


@pytest.mark.parametrize(
    ("policy", "result"), [("stop", Outcome.FAILED), ("skip", "c([b])"), ("keep", "c([error, b])")]
)
def test_evaluation_applies_the_failure_policy(policy, result):
    outcomes = {"a": Outcome.FAILED, "b": Outcome.SUCCEEDED, "c": Outcome.SUCCEEDED}
    assert Evaluation(chord(policy), outcomes).result == result


@pytest.mark.parametrize(
    ("method", "case", "kind"),
    [
        ("cancel", Case(chord(), (Action("cancel", 0.3),)), "late part"),
        ("retry", Case(chord(failures=1)), "not resumed"),
    ],
)
def test_oracle_detects_a_method_that_does_nothing(monkeypatch, method, case, kind):
    assert play(case).violation is None
    monkeypatch.setattr(WorkflowHandle, method, lambda self: None)
    assert play(case).violation.kind == kind


@pytest.mark.parametrize(
    ("rule", "call", "verb", "kind"),
    [
        ((start_times, "remaining_ms"), Call("a", not_before_s=9), "retry", "early part"),
        (
            (stopping_holders, "release_key"),
            Call("a", seconds=3, key="unique", is_shared=True, is_stubborn=True),
            "submit a second workflow",
            "lost submission",
        ),
    ],
)
def test_oracle_detects_a_missing_rule_after_a_cancellation(monkeypatch, rule, call, verb, kind):
    case = Case(chain_of(call), (Action("cancel", 0.3), Action(verb)))
    assert play(case).violation is None
    monkeypatch.setattr(*rule, lambda *_: 0)
    assert play(case).violation.kind == kind


def test_shrinking_keeps_only_the_cause(monkeypatch):
    monkeypatch.setattr(WorkflowHandle, "retry", lambda self: None)
    case = Case(chord(failures=1), (Action("crash the parents' worker"),))
    minimal, _report = shrink(case, play(case))
    assert minimal == Case(Chain((Step(Call("a", failures=1)),)))
