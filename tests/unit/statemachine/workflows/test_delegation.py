"""Delegation, where a handler returns another task or group that then produces its result."""

from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, START_MS, Driver, id_of
from tq.model.enums import Feature, Outcome, ReportOutcome, State
from tq.model.positions import GRANT_INPUTS
from tq.model.task_spec import ON_DONE, ON_FAILURE, ON_SUCCESS, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.schedules.schedule_spec import NO_ID
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter

GROUP = b"g" * 16


def set_up_delegation(d: Driver) -> None:
    """Make task 1 delegate to task 2, which is pending."""
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1)
    ((id, fence),) = d.claim()
    d.submit(2)
    assert d.report(id, fence, Outcome.FOLLOW, [id_of(2), "="]) == ReportOutcome.APPLIED
    assert d.report(id, fence, Outcome.FOLLOW, [id_of(2), "="]) == ReportOutcome.ALREADY
    assert (d.state(1), d.view(1)["attempt"]) == ("waiting", 0)


def test_delegator_resumes_with_only_delegate_result() -> None:
    d = Driver()
    set_up_delegation(d)
    sentence, facts = explain(d.txn, id_of(1), d.now_ms, None)
    assert facts["waits_for"] == [[id_of(2), "done", "pending"]]
    assert f"{id_of(2).hex()} to finish" in sentence
    ((id, fence),) = d.claim()
    d.complete(id, fence, b"two")
    applied: Any = d.apply(c.Claim(SESSION, d.index, [], 1)).responses[0]
    (grant,) = queries.attach_inputs(d.txn, applied)
    assert grant[GRANT_INPUTS] == [["="], [[0, id_of(2), "completed", "text/plain", b"two", None]], None]
    assert [row["outcome"] for row in d.view(1)["history"]] == ["followed"]
    d.complete(id_of(1), grant[3], b"two")
    assert d.view(1)["attempt"] == 1


def test_resumed_delegator_runs_before_newer_tasks() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, 2)
    ((id, fence),) = d.claim()
    d.submit(3, priority=200)
    d.submit(4, 5)
    d.report(id, fence, Outcome.FOLLOW, [id_of(3), "="])
    d.complete(*d.claim()[0])
    assert [id for id, _ in d.claim(9)] == [id_of(n) for n in (2, 1, 4, 5)]


def test_delegation_to_finished_or_missing_task() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, 2, 3)
    fences = dict(d.claim(3))
    d.complete(id_of(2), fences[id_of(2)])
    d.report(id_of(1), fences[id_of(1)], Outcome.FOLLOW, [id_of(2), "="])
    assert d.state(1) == "pending"
    d.report(id_of(3), fences[id_of(3)], Outcome.FOLLOW, [id_of(9), "="])
    assert (d.state(3), d.view(3)["reason"]) == ("dead", "permanent")


def test_retry_reruns_handler_in_old_format() -> None:
    d = Driver(format_=None)
    set_up_delegation(d)
    d.execute(c.Cancel([id_of(1), id_of(2)], 0))
    assert d.execute(c.Purge(d.new_operation_id(), [id_of(2)]))[0][1][0] == "INVALID_STATE"
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert d.state(1) == "pending"
    assert len(d.execute(c.Claim(SESSION, d.index, [], 1))[0]) < GRANT_INPUTS
    assert d.execute(c.Purge(d.new_operation_id(), [id_of(2)]))[0][1] is None


def test_delegation_follows_replacement() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1)
    ((id, fence),) = d.claim()
    d.submit(2, debounce=("k", 1_000, 0))
    d.report(id, fence, Outcome.FOLLOW, [id_of(2), "="])
    d.submit(3, debounce=("k", 1_000, 0))
    assert (d.state(1), d.state(2)) == ("waiting", "cancelled")
    d.now_ms += 1_000
    d.advance(Timer.DUE)
    ((id, fence),) = d.claim()
    d.complete(id, fence, b"three")
    applied: Any = d.apply(c.Claim(SESSION, d.index, [], 1)).responses[0]
    (grant,) = queries.attach_inputs(d.txn, applied)
    assert grant[GRANT_INPUTS][1] == [[0, id_of(3), "completed", "text/plain", b"three", None]]
    assert d.execute(c.Purge(d.new_operation_id(), [id_of(2)]))[0][1] is None


@pytest.mark.parametrize("first", [0, 1])
def test_delegator_and_delegate_share_a_report(first: int) -> None:
    """One worker ran both the handler and the task that the handler submitted."""
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, 2)
    fences = dict(d.claim(2))
    items: list[list[Any]] = [
        [id_of(1), fences[id_of(1)], int(Outcome.FOLLOW), [id_of(2), "="]],
        [id_of(2), fences[id_of(2)], int(Outcome.COMPLETE), ["text/plain", b"two"]],
    ]
    assert d.execute(c.Report(SESSION, [items[first], items[1 - first]], 7)) == [ReportOutcome.APPLIED] * 2
    assert d.state(1) == "pending"


@pytest.mark.parametrize("how", ["cancel", "deadline"])
def test_delegates_end_with_delegator(how: str) -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1)  # Task 1 exists independently of the delegator.
    d.now_ms += 1
    d.submit(2, priority=200, deadline_ms=60_000)
    ((id, fence),) = d.claim()
    step, total = id_of(3), id_of(7)
    specs = [
        Spec(step, "echo", b""),
        Spec(id_of(4), "echo", b"", depends_on=((step, ON_SUCCESS),)),
        Spec(id_of(5), "echo", b""),
        Spec(total, "echo", b"", depends_on=((id_of(1), ON_DONE), (GROUP, ON_SUCCESS), (id_of(6), ON_SUCCESS))),
        Spec(id_of(8), "echo", b"", depends_on=((total, ON_FAILURE),)),
    ]
    d.submit(6)
    d.execute(c.SubmitGroups(list(map(encode, specs)), [[GROUP, "all", None, [id_of(4), id_of(5)], [step]]], None))
    d.submit(9, depends_on=((id_of(6), ON_SUCCESS),))
    assert not delegate(d, id, fence, total)
    if how == "cancel":
        d.execute(c.Cancel([id], 1_000))
    else:
        d.now_ms += 60_000
        d.advance(Timer.DEADLINE)
    assert [d.state(n) for n in (3, 4, 5, 7)] == ["cancelled"] * 4
    assert (d.state(1), d.state(6), d.state(8)) == ("pending", "pending", "pending"), "awaited, older, or for this"


@pytest.mark.parametrize(
    ("states", "expected"), [((State.CANCELLED,), ("waiting", "pending")), (None, ("cancelled", "cancelled"))]
)
def test_bulk_retry_restarts_a_cancelled_task_and_its_delegate_only_if_it_selects_that_state(states, expected) -> None:
    d = Driver()
    set_up_delegation(d)
    d.execute(c.Cancel([id_of(1)], 0))
    operation = d.new_operation_id()
    d.execute(c.JobBegin(operation, 0, Filter(states=states).to_command()))
    assert d.execute(c.JobStep(operation, 500))["end"] == "finished"
    assert (d.state(1), d.state(2)) == expected


@pytest.mark.slow
def test_long_delegation_chain_ends_promptly() -> None:
    """A handler that polls by delegating to itself builds such a chain."""
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1)
    for n in range(2, 2_000):
        ((id, fence),) = d.claim()
        d.submit(n)
        d.report(id, fence, Outcome.FOLLOW, [id_of(n), "="])
    d.execute(c.Cancel([id_of(1)], 0))
    entries = 0
    while queries.has_workflow_work(d.txn):
        d.execute(c.DependentsStep())
        entries += 1
    assert entries > 1
    assert d.state(1_999) == "cancelled"


def test_replacement_needing_order_key_is_not_awaited() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, order_key="ana")
    ((id, fence),) = d.claim()
    d.submit(2, debounce=("k", 1_000, 0))
    assert not delegate(d, id, fence, id_of(2))
    d.submit(3, debounce=("k", 1_000, 0), order_key="ana")
    ((id, fence),) = d.claim()
    assert id == id_of(1)
    d.fail(id, fence, permanent=True)
    d.now_ms += 1_000
    d.advance(Timer.DUE)
    assert [id for id, _ in d.claim()] == [id_of(3)]


def test_cancel_takes_precedence_over_delegation() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, 2, deadline_ms=5_000)
    fences = dict(d.claim(1))
    d.execute(c.Cancel([id_of(1)], 1_000))
    d.report(id_of(1), fences[id_of(1)], Outcome.FOLLOW, [id_of(2), "="])
    assert d.state(1) == "cancelled"
    ((id, fence),) = d.claim()
    d.submit(3)
    d.report(id, fence, Outcome.FOLLOW, [id_of(3), "="])
    d.now_ms += 5_000
    d.advance(Timer.DEADLINE)
    assert d.state(2) == "dead"


@pytest.mark.parametrize(
    ("overlap", "becomes", "last"), [("queue", "waiting", "waiting"), ("cancel", "pending", "cancelled")]
)
def test_delegating_schedule_run_is_unfinished(overlap: str, becomes: str, last: str) -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    task = encode(Spec(id=NO_ID, type="echo", payload=b""))
    d.execute(
        c.CronSet(d.new_operation_id(), "nightly", {"expression": "@daily", "task": task, "overlap": overlap}, "ana")
    )
    revision = d.index
    d.execute(c.CronMove("nightly", revision, START_MS, START_MS + 1, 0))
    d.now_ms += 2
    assert d.execute(c.CronTick("nightly", revision, START_MS + 1, START_MS + 2, id_of(1))) == "ran"
    ((id, fence),) = d.claim()
    d.submit(2)
    d.report(id, fence, Outcome.FOLLOW, [id_of(2), "="])
    assert d.execute(c.CronTick("nightly", revision, START_MS + 2, START_MS + 3, id_of(3))) == "ran"
    assert (d.state(3), d.state(1)) == (becomes, last)


def delegate(d: Driver, id: bytes, fence: int, other: bytes) -> str:
    """Delegate a task to ``other``. Return the error, which is empty if the task is now waiting."""
    d.report(id, fence, Outcome.FOLLOW, [other, "="])
    error = d.view(id[-1])["history"][-1]["error"]
    return error[1] if error else ""


def test_delegate_cannot_need_delegators_order_key() -> None:
    """A task holds its order key until it finishes, so a delegate with the same key would deadlock."""
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, order_key="ana")
    ((id, fence),) = d.claim()
    specs = [Spec(id_of(2), "echo", b"", order_key="ana"), Spec(id_of(3), "echo", b"", depends_on=((id_of(2), 0),))]
    d.execute(c.SubmitGroups(list(map(encode, specs)), [[GROUP, "all", None, [id_of(3)], [id_of(2)]]], None))
    assert f"{id_of(2).hex()} needs the order key 'ana' of task {id.hex()}" in delegate(d, id, fence, GROUP)
    assert (d.state(1), d.state(2)) == ("dead", "pending")


def test_mutual_order_key_deadlock_is_rejected() -> None:
    """Two transfers between the same accounts in opposite directions can cause this."""
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, order_key="ana")
    d.submit(2, order_key="bob")
    fences = dict(d.claim(2))
    d.submit(3, order_key="bob")
    d.submit(4, order_key="ana")
    assert not delegate(d, id_of(1), fences[id_of(1)], id_of(3))
    assert f"order key 'bob' of task {id_of(2).hex()}" in delegate(d, id_of(2), fences[id_of(2)], id_of(4))
    d.complete(*d.claim()[0])
    assert [id for id, _ in d.claim()] == [id_of(1)]


def test_order_key_deadlock_is_found_in_large_group() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, order_key="ana")
    ((id, fence),) = d.claim()
    d.submit(2, order_key="ana")
    ids = [id_of(n) for n in range(10, 310)]
    specs = [Spec(one, "echo", b"", order_key=f"key {n % 100}" if n != 150 else "ana") for n, one in enumerate(ids)]
    inner, outer = [b"i" * 16, "inner", None, ids, []], [GROUP, "all", None, [b"i" * 16], []]
    d.execute(c.SubmitGroups(list(map(encode, specs)), [inner, outer], None))
    assert f"{ids[150].hex()} needs the order key 'ana' of task {id.hex()}" in delegate(d, id, fence, GROUP)


def test_member_cannot_need_order_key_of_group_waiter() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, order_key="ana")
    ((id, fence),) = d.claim()
    d.execute(c.SubmitGroups([encode(Spec(id_of(2), "echo", b""))], [[GROUP, "all", None, [id_of(2)], []]], None))
    assert not delegate(d, id, fence, GROUP)
    ((id, fence),) = d.claim()
    for key, is_rejected in (("ana", True), ("bob", False)):
        more = encode(Spec(id_of(3), "echo", b"", order_key=key))
        response: Any = d.execute(c.SubmitGroups([more], [[GROUP, None, None, [id_of(3)], []]], [id, fence]))
        assert (response[1][0][3] is not None) is is_rejected


def test_delegation_to_a_dependent_is_rejected() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, order_key="ana")
    ((id, fence),) = d.claim()
    assert "to itself" in delegate(d, id, fence, id)
    d.submit(2, order_key="ana")
    ((id, fence),) = d.claim()
    d.submit(3, depends_on=((id, 0),))
    d.submit(4, depends_on=((id_of(3), 0),))
    assert "already waiting" in delegate(d, id, fence, id_of(4))


def test_waiters_order_key_counts_toward_deadlock() -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1, order_key="ana")
    ((id, fence),) = d.claim()
    d.submit(2)
    assert not delegate(d, id, fence, id_of(2))
    ((id, fence),) = d.claim()
    d.submit(3, order_key="bob")
    d.submit(4, order_key="ana")
    assert f"order key 'ana' of task {id_of(1).hex()}" in delegate(d, id, fence, id_of(4))
    assert (d.state(2), d.state(1)) == ("dead", "pending")


def claim_all(d: Driver) -> dict[bytes, list[Any]]:
    """Claim every available task, and return the grants by task ID."""
    grants = queries.attach_inputs(d.txn, d.apply(c.Claim(SESSION, d.index, [], 100)).responses[0])  # type: ignore[arg-type]
    return {queries.id_of_spec(grant[0]): grant for grant in grants}


@pytest.mark.parametrize("how", ["retry", "job", "parts before"])
def test_retry_does_not_rerun_completed_delegates(how: str) -> None:
    """Task 1 delegates to task 9, which takes the results of the group of tasks 2 to 5. Two of those fail."""
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1)
    d.submit(20, depends_on=((id_of(1), ON_SUCCESS),))
    first = claim_all(d)[id_of(1)]
    members = [id_of(n) for n in range(2, 6)]
    total = Spec(id_of(9), "echo", b"", depends_on=((GROUP, ON_SUCCESS),), inputs=((GROUP, "*"),))
    tasks = [encode(spec) for spec in (*[Spec(id, "echo", b"") for id in members], total)]
    d.execute(c.SubmitGroups(tasks, [[GROUP, "g", None, members, []]]))
    d.report(id_of(1), first[3], Outcome.FOLLOW, [id_of(9), "="])
    for id, grant in claim_all(d).items():
        if id in (id_of(3), id_of(5)):
            d.fail(id, grant[3], permanent=True)
        else:
            d.complete(id, grant[3])
    d.fail(id_of(1), claim_all(d)[id_of(1)][3], permanent=True)
    assert [d.state(n) for n in (1, 3, 5, 9, 20)] == ["dead", "dead", "dead", "skipped", "skipped"]
    if how == "parts before":
        d.execute(c.Retry(d.new_operation_id(), [id_of(5)]))
    if how == "job":
        job = d.execute(c.JobBegin(d.new_operation_id(), 0, Filter(states=(State.DEAD,)).to_command(), None, 0))
        d.execute(c.JobStep(job["operation"], 100))
    else:
        assert d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))[0][1] is None
    new_grants = claim_all(d)
    assert set(new_grants) == {id_of(3), id_of(5)}
    assert [d.state(n) for n in (1, 9, 20)] == ["waiting"] * 3
    for id, grant in new_grants.items():
        d.complete(id, grant[3])
    ((id, grant),) = claim_all(d).items()
    assert (id, len(grant[GRANT_INPUTS][1])) == (id_of(9), 4)
    d.complete(id, grant[3], b"in all")
    ((id, grant),) = claim_all(d).items()
    assert (id, grant[GRANT_INPUTS][1][0][4]) == (id_of(1), b"in all")
    d.complete(id, grant[3], b"in all")
    assert d.state(20) == "pending"


def test_retry_reruns_handler_if_delegates_are_purged() -> None:
    d = Driver()
    set_up_delegation(d)
    d.submit(3, depends_on=((id_of(2), ON_SUCCESS),))
    d.submit(4)
    grants = claim_all(d)
    d.report(id_of(4), grants[id_of(4)][3], Outcome.FOLLOW, [id_of(3), "="])
    d.fail(id_of(2), grants[id_of(2)][3], permanent=True)
    for id, grant in claim_all(d).items():
        d.fail(id, grant[3], permanent=True)
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    d.execute(c.Cancel([id_of(1), id_of(2)], 0))
    d.now_ms += 3 * 86_400_000
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    d.execute(c.Purge(d.new_operation_id(), [id_of(2)]))
    d.advance(Timer.TOMBSTONE)
    d.now_ms += 3 * 86_400_000
    d.advance(Timer.TOMBSTONE)
    d.execute(c.Retry(d.new_operation_id(), [id_of(4)]))
    assert (d.state(3), d.state(4)) == ("skipped", "pending")


def test_retry_does_not_resume_a_compensated_delegate() -> None:
    d = Driver()
    set_up_delegation(d)
    ((id, fence),) = d.claim()
    d.execute(c.StepsAppend([[id, fence, 0, b"row", encode(Spec(id_of(9), "undo", b"")), False]]))
    d.fail(id, fence, permanent=True)
    d.fail(*d.claim()[0], permanent=True)
    d.execute(c.Retry(d.new_operation_id(), [id_of(1)]))
    assert (d.state(1), d.state(2)) == ("pending", "dead")


@pytest.mark.parametrize("parents", [{3: [2], 4: [2], 5: [3, 4]}, {3: [2], 4: [3], 5: [2, 4]}])
def test_retry_runs_each_task_of_a_delegated_diamond_once(parents: dict[int, list[int]]) -> None:
    d = Driver()
    d.open_session(types=("echo", Feature.INPUTS))
    d.submit(1)
    ((id, fence),) = d.claim()
    for n in (2, 3, 4, 5):
        d.submit(n, depends_on=tuple((id_of(parent), ON_SUCCESS) for parent in parents.get(n, ())))
    d.report(id, fence, Outcome.FOLLOW, [id_of(5), "="])
    while held := d.claim():
        d.fail(*held[0], permanent=True)
    d.execute(c.Retry(d.new_operation_id(), [id]))
    ran = []
    while held := d.claim():
        ran.append(int.from_bytes(held[0][0]))
        d.complete(*held[0])
    assert (ran[0], sorted(ran[1:3]), ran[3:]) == (2, [3, 4], [5, 1])


def test_retried_delegator_does_not_wait_for_a_withdrawn_delegate() -> None:
    d = Driver()
    set_up_delegation(d)
    d.execute(c.Cancel([id_of(2), id_of(1)], 0))
    operation = d.new_operation_id()
    d.execute(c.JobBegin(operation, 0, Filter(states=(State.CANCELLED,)).to_command(), limit=1))
    assert d.execute(c.JobStep(operation, 500))["done"] == 1
    assert (d.state(1), d.state(2)) == ("pending", "cancelled")
