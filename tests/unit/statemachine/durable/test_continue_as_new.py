"""Tests of the CONTINUE outcome."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model.enums import RUN_HEADER, Feature, Outcome, ReportOutcome, SubmitOutcome
from tq.model.task_spec import UNIQUE_RUNNING, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.durable import mailbox, step_log
from tq.store.tables import Table

KEY = ("customer-1", UNIQUE_RUNNING)
NEXT = ["text/plain", b"next"]


@pytest.fixture
def d() -> Driver:
    driver = Driver()
    driver.open_session(types=("echo", *Feature))
    return driver


def run_with_step(d: Driver, **fields: Any) -> tuple[bytes, int]:
    """Start task 1, and store a step that has a compensation."""
    d.submit(1, **fields)
    ((id, fence),) = d.claim()
    d.execute(c.StepsAppend([[id, fence, 0, b"row", encode(Spec(id_of(9), "echo", b"")), False]]))
    return id, fence


def test_continue_replaces_payload_and_history_but_keeps_key_and_signals(d: Driver) -> None:
    id, fence = run_with_step(d, unique=KEY)
    d.execute(c.Signal(d.new_operation_id(), KEY[0], "pay", "", b"1"))
    assert d.report(id, fence, Outcome.CONTINUE, NEXT) == ReportOutcome.APPLIED
    view = d.view(1)
    assert (view["state"], view["payload"], view["attempt"]) == ("pending", b"next", 0)
    assert dict(view["headers"]) == {RUN_HEADER: "2"}
    assert step_log.read(d.txn, id, b"") == ([], None)
    assert mailbox.read_summary(d.txn, id).unread == 1
    assert d.submit(2, unique=KEY)[0][:3:2] == [SubmitOutcome.DUPLICATE, id]
    d.fail(*d.claim()[0], permanent=True)
    assert d.claim() == [], "the compensations of the earlier run are dropped"
    d.execute(c.Retry(d.new_operation_id(), [id]))
    d.complete(*d.claim()[0])
    d.execute(c.RunAgain(id_of(3), id, []))
    assert (d.view(3)["payload"], len(d.claim())) == (b"next", 1)


def test_repeated_continue_does_not_skip_a_run(d: Driver) -> None:
    id, fence = run_with_step(d)
    d.report(id, fence, Outcome.CONTINUE, NEXT)
    ((_, next_fence),) = d.claim()
    assert d.report(id, fence, Outcome.CONTINUE, NEXT) == ReportOutcome.ALREADY
    d.report(id, next_fence, Outcome.CONTINUE, NEXT)
    assert dict(d.view(1)["headers"]) == {RUN_HEADER: "3"}


def test_continue_does_not_escape_a_cancellation(d: Driver) -> None:
    id, fence = run_with_step(d)
    d.execute(c.Cancel([id], 10_000))
    d.report(id, fence, Outcome.CONTINUE, NEXT)
    assert (d.state(1), d.state(9)) == ("cancelled", "pending")


def test_original_submission_stays_a_duplicate_after_continue_and_purge(d: Driver) -> None:
    d.report(*run_with_step(d), Outcome.CONTINUE, NEXT)
    assert d.submit(1)[0][0] == SubmitOutcome.DUPLICATE
    d.complete(*d.claim()[0])
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert d.submit(1)[0][0] == SubmitOutcome.DUPLICATE
    assert (d.txn.count(Table.KEYS), d.txn.count(Table.HISTORY)) == (0, 0)


def test_continued_task_is_not_granted_to_an_older_worker(d: Driver) -> None:
    d.report(*run_with_step(d), Outcome.CONTINUE, NEXT)
    older = id_of(77)
    d.open_session(older, types=("echo", Feature.STEPS))
    assert d.claim(session=older) == []


def test_continued_task_keeps_its_turn_for_an_order_key(d: Driver) -> None:
    id, fence = run_with_step(d, order_key="k")
    d.submit(2, order_key="k")
    d.report(id, fence, Outcome.CONTINUE, NEXT)
    assert [id for id, _fence in d.claim(2)] == [id]


def test_task_whose_next_run_cannot_be_stored_fails_and_keeps_its_history(d: Driver) -> None:
    id, fence = run_with_step(d, headers=(("h", "x" * (limits.HEADERS_BYTES_MAX - 1)),))
    d.report(id, fence, Outcome.CONTINUE, NEXT)
    assert (d.state(1), d.view(1)["payload"]) == ("dead", b"")
    d.execute(c.Cancel([id], 0))
    assert d.state(9) == "pending"
