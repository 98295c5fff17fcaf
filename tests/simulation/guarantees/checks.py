"""The guides' simple guarantees.

Each check is a generator that submits its tasks and then yields twice. It resumes just before the event, and again when
all tasks have had time to finish.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from math import inf
from typing import Any

import attrs

from tests.simulation.guarantees.case import FIRST, Case, PermanentError
from tests.simulation.guarantees.events import DISRUPTIONS
from tq import CronSpec

Check = Callable[[Case], Iterator[None]]
WITH_FAILURES = (*DISRUPTIONS, "failure", "blocked call")
WITH_RETRIES = (*WITH_FAILURES, "manual retry")
SLACK_S = 0.5  # Messages take time too.


@attrs.frozen
class Guarantee:
    check: Check
    events: tuple[str, ...]
    options: dict[str, Any]


GUARANTEES: dict[str, Guarantee] = {}


def guarantee(events: Iterable[str], **options: Any) -> Callable[[Check], Check]:
    """Register a check, with the events that it must withstand and the options that all its cases have."""

    def register(check: Check) -> Check:
        GUARANTEES[check.__name__] = Guarantee(check, tuple(events), options)
        return check

    return register


def until_finished() -> Iterator[None]:
    yield
    yield


def assert_no_overlap(case: Case) -> None:
    assert all(later.start > earlier.end - SLACK_S for earlier, later in pairwise(case.runs))


@guarantee((*DISRUPTIONS, "manual retry", "delayed retry"))
def healthy_task_completes_in_one_attempt(case: Case):
    handle = case.submit(FIRST)
    yield from until_finished()
    assert (case.state(FIRST), handle.status().attempt) == ("completed", 1)


@guarantee(DISRUPTIONS)
def failing_task_gets_its_attempts(case: Case):
    case.error = ConnectionError
    case.submit(FIRST)
    yield from until_finished()
    failures = case.runs_of(FIRST, "failed")
    assert (case.state(FIRST), len(failures)) == ("dead", case.options.attempts)
    assert all(later.start - earlier.end > 3 for earlier, later in pairwise(failures))


@guarantee(DISRUPTIONS)
def permanent_error_is_not_retried(case: Case):
    case.error = PermanentError
    case.submit(FIRST)
    case.submit("b")
    yield from until_finished()
    assert case.state(FIRST) == "dead"
    assert len(case.runs_of(FIRST, "failed")) <= 1


@guarantee(DISRUPTIONS)
def delayed_task_starts_when_due(case: Case):
    due = case.now + 100
    case.submit("b", delay=100)
    yield from until_finished()
    assert [due <= run.start < due + 3 for run in case.runs] == [True]


@guarantee(DISRUPTIONS, deadline=70)
def time_limits_are_enforced(case: Case):
    case.first_run_s = 100
    case.submit(FIRST)
    submitted = case.now
    yield from until_finished()
    assert case.state(FIRST) in ("dead", "completed")  # Only the first run is slow.
    for run in case.runs_of(FIRST):
        assert run.end < min(submitted + 70, run.start + (case.options.timeout or inf)) + SLACK_S


# An assignment ends the expiry, even if it goes to a silent worker.
@guarantee(event for event in DISRUPTIONS if event != "silent worker")
def expired_task_does_not_start(case: Case):
    case.submit("b", delay=15, expires_in=20)
    expiry = case.now + 20
    yield from until_finished()
    assert case.state("b") == "expired" or case.runs[0].start < expiry + SLACK_S


@guarantee(WITH_FAILURES)
def cancelled_task_does_not_start(case: Case):
    handles = [case.submit(FIRST), case.submit("b", delay=20)]
    yield
    for handle in handles:
        handle.cancel()
    yield
    assert (case.state(FIRST), case.state("b"), len(case.runs)) == ("cancelled", "cancelled", 1)


@guarantee(WITH_RETRIES, shared_keys=("idempotency_key",))
def idempotency_key_returns_the_first_task(case: Case):
    first = case.submit(FIRST)
    for _ in until_finished():
        yield
        assert case.submit(FIRST).id == first.id


@guarantee(WITH_RETRIES, shared_keys=("unique",))
def unique_key_lasts_until_its_task_finishes(case: Case):
    first = case.submit(FIRST)
    yield
    assert case.submit("b").id == first.id
    yield
    assert case.submit("c").id != first.id


@guarantee(WITH_FAILURES, shared_keys=("debounce", "order_key"))
def last_debounced_call_wins(case: Case):
    case.submit(FIRST)
    yield
    case.submit("b")
    case.submit("c")
    yield
    last = max(case.runs, key=lambda run: run.end)
    assert (last.calls, last.outcome, case.runs_of("b")) == (["c"], "done", [])


@guarantee(WITH_FAILURES, shared_keys=("order_key",))
def ordered_tasks_run_in_turn(case: Case):
    for call in (FIRST, "b", "c"):
        case.submit(call)
    yield from until_finished()
    calls = [call for run in case.runs for call in run.calls]
    assert (calls, case.state("c")) == (sorted(calls), "completed")
    assert_no_overlap(case)


@guarantee(WITH_RETRIES, concurrency=1)
def concurrency_limit_holds(case: Case):
    case.submit(FIRST)
    yield
    case.submit("b")
    yield
    assert case.state("b") == "completed"
    assert_no_overlap(case)


# A durable task that resumes is not charged again, so its limits belong on its steps.
@guarantee(WITH_RETRIES, rate="3/m burst 1", kind="task")
def strict_rate_spreads_the_starts(case: Case):
    for call in (FIRST, "b", "c"):
        case.submit(call)
    yield from until_finished()
    assert case.state("c") == "completed"
    assert all(later.start - earlier.start > 20 - SLACK_S for earlier, later in pairwise(case.runs))


@guarantee(WITH_RETRIES, has_hook=True)
def hook_sees_each_final_state(case: Case):
    case.submit(FIRST)
    case.submit("b", delay=20).cancel()
    yield from until_finished()
    assert {(handle.id, case.state(call)) for call, handle in case.handles.items()} <= case.hook_calls


@guarantee(WITH_FAILURES)
def schedule_continues_without_overlap(case: Case):
    start = case.cluster.now.timestamp() + 1
    spec = case.bind(FIRST).spec(FIRST)
    case.cluster.client.set_cron_spec(CronSpec(case.name, "@every 32s", spec, start=start, end=start + 140))
    yield from until_finished()
    assert case.runs[-1].start > 100
    assert_no_overlap(case)
