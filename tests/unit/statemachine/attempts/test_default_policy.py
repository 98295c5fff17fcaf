"""The default number of attempts belongs to the log format in which a task was created."""

import pytest

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.model.enums import FAIL, State, SubmitOutcome
from tq.model.reports import FailureBody
from tq.model.task_options import OMITTED_RETRY
from tq.model.task_spec import Spec, encode, parse
from tq.statemachine import commands as c
from tq.statemachine.attempts.default_policy import attach_policies
from tq.statemachine.log_formats import DEFAULT_POLICY_FORMAT, NEXT_RUN_FORMAT
from tq.statemachine.schedules import crons
from tq.statemachine.tasks.task import read_task


def submit_across_the_switch(**options) -> Driver:
    """Submit task 1 in the earlier format, and task 2 in the new one."""
    d = Driver(format_=DEFAULT_POLICY_FORMAT - 1)
    d.submit(1, **options)
    d.format = DEFAULT_POLICY_FORMAT
    d.submit(2)
    return d


def test_a_stored_task_keeps_its_attempts_and_its_key() -> None:
    d = submit_across_the_switch(idempotency_key="key")
    ((outcome, _state, id, _error),) = d.submit(3, idempotency_key="key")
    assert (outcome, id) == (SubmitOutcome.DUPLICATE, id_of(1))
    assert [read_task(d.txn, id_of(number)).attempts_max for number in (1, 2)] == [5, 20]


@pytest.mark.parametrize(("knows_default", "expected"), [(True, [5, None]), (False, [5, 20])])
def test_a_retry_tells_the_worker_a_policy_that_it_would_not_assume(knows_default, expected) -> None:
    d = submit_across_the_switch()
    d.open_session()
    for id, fence in d.claim(2):
        d.fail(id, fence)
    d.now_ms += 60_000
    d.advance(c.Timer.DUE)
    grants = d.execute(c.Claim(SESSION, d.index, [], 2))
    grants = attach_policies(d.txn, d.machine.queue_settings, grants, knows_default=knows_default)
    policies = [spec.retry for spec in sorted(parse(grant[0]) for grant in grants)]
    assert [None if policy is OMITTED_RETRY else policy.attempts_max for policy in policies] == expected


@pytest.mark.parametrize(
    ("format_", "is_last", "states"),
    [
        (NEXT_RUN_FORMAT - 1, None, [State.SCHEDULED, State.DEAD]),
        (NEXT_RUN_FORMAT, None, [State.DEAD, State.DEAD]),
        (NEXT_RUN_FORMAT, True, [State.DEAD, State.DEAD]),
        (NEXT_RUN_FORMAT, False, [State.SCHEDULED, State.SCHEDULED]),
    ],
)
def test_the_format_and_the_worker_decide_when_a_failed_run_ends(format_, is_last, states) -> None:
    d = Driver(format_=format_)
    d.open_session()
    plan = {"expression": "@every 1s", "task": encode(Spec(bytes(16), "echo", b""))}
    d.execute(c.CronSet(id_of(9), "sync", plan, "ana"))
    schedule, next_ms = crons.find(d.txn, "sync"), d.now_ms + 1_000
    d.execute(c.CronMove("sync", schedule.revision, schedule.next_ms, next_ms, 0))
    d.execute(c.CronRun(id_of(1), "sync"))
    ((id, fence),) = d.claim(1)
    body = FailureBody(("OSError", "", ""), False, is_last=is_last).encode()
    d.execute(c.Report(SESSION, [[id, fence, FAIL, body]], 0))
    seen = [read_task(d.txn, id).state]
    d.now_ms = next_ms
    d.execute(c.CronTick("sync", schedule.revision, next_ms, next_ms + 1_000, id_of(2)))
    assert [*seen, read_task(d.txn, id).state] == states
