"""Every operation under every circumstance. CI runs a fifth of the pairs, which depends on the commit.

Starting and ending a run costs more than most operations, so several operations share a program. To check each pair on
its own and with faults at each point, run ``python -m tests.simulation.combination --pairs``.

This test crashes at every write, but injects each other fault at only one point. The child process runs on a real
broker, and everything else in virtual time.
"""

import pytest

from tests.simulation.combination.case import Case
from tests.simulation.combination.circumstances import CIRCUMSTANCES, compose
from tests.simulation.combination.operations import OPERATIONS
from tests.simulation.combination.triggers import EVERY_POINT
from tests.support.rotation import rotating_shares

SHARES = 5
OPERATIONS_PER_PROGRAM = 10
FAULTS_DURING_OPERATIONS = ("codec call", "cancel_and_retry", "wait_then_answer")
"""The other faults come at the end, where they affect the replay or compensation of every operation in the program."""


def one_run(kind, points):
    """Crash at every write in a single run. Inject any other fault at one point."""
    if kind == "write":
        return [EVERY_POINT]
    return [points[len(points) // 2] if kind in FAULTS_DURING_OPERATIONS else points[-1]]


@pytest.mark.parametrize("share", rotating_shares(SHARES))
@pytest.mark.parametrize("circumstance", CIRCUMSTANCES)
def test_operations_behave_as_in_their_plain_runs(checker, circumstance, share):
    operations = [operation for operation in OPERATIONS if Case((operation,), (circumstance,)).is_checkable]
    size = OPERATIONS_PER_PROGRAM if compose([circumstance]).has_first_step else 1
    cases = [
        Case(tuple(operations[start : start + size]), (circumstance,)) for start in range(0, len(operations), size)
    ]
    first = (list(CIRCUMSTANCES).index(circumstance) + share) % SHARES  # Each share then covers all operations.
    failures = [failure for case in cases[first::SHARES] for failure in checker.check(case, one_run)]
    assert not failures, "\n".join(map(str, failures))


def test_task_that_records_its_children_for_a_cleanup_survives_a_crash_at_every_write(checker):
    case = Case(("await:child", "await:chain", "first:child"), ("crash",))
    assert list(checker.check(case, one_run)) == []


@pytest.mark.release
@pytest.mark.parametrize(
    "circumstance",
    [
        "branches:gather",
        "branches:task-group",
        "in-time:shield",
        "timeout:wait-for",
        "continue-as-new:background",
        "fatal",
    ],
)
def test_branches_and_sagas_behave_the_same_on_a_hosts_loop(checker, circumstance):
    case = Case(("step:compensated", "await:child", "first:child"), ("embedded:host-loop", circumstance))
    assert list(checker.check(case, one_run)) == []
