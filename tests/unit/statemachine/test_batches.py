"""The claims and failures of batches. ``tests/unit/app/test_batch.py`` has the rules that users see."""

import pytest

from tests.unit.statemachine.driver import SESSION, id_of
from tests.unit.statemachine.limits.limit_driver import LimitDriver
from tq import limits
from tq.errors import InvalidRequest, SessionLost
from tq.model.enums import Outcome, ReportOutcome
from tq.model.task_spec import Retry
from tq.protocol.grants import decode_grants
from tq.statemachine import commands as c

OTHER_SESSION = b"o" * 16
SHARED_FATAL = [["Fatal", "bad", ""], True, None, None, ["", False], True]


def batch_driver(size=4, wait_ms=1_000):
    driver = LimitDriver()
    assert driver.execute(c.BatchesDeclare(SESSION, [["echo", size, wait_ms, []]])) is None
    return driver


def test_a_batch_is_ready_when_its_oldest_item_has_waited_even_after_a_restart():
    driver = batch_driver()
    driver.add([1], priority=10)
    driver.wait(999)
    driver.add([2], priority=200)
    driver.restart()
    assert driver.start() == []
    driver.wait(1)
    assert driver.start(1) == [2, 1]


def test_a_session_without_a_rule_gets_single_items():
    driver = batch_driver()
    driver.open_session(OTHER_SESSION)
    driver.add([1, 2])
    assert driver.start(1, session=OTHER_SESSION) == [1]


def test_a_repeated_claim_returns_the_same_batches():
    driver = batch_driver(size=2)
    driver.add(range(1, 6))
    claim = c.Claim(SESSION, 1, [], 3)
    grants = driver.execute(claim)
    rows = decode_grants(grants)
    assert [row.batch for row in rows] == [rows[0].fence] * 2 + [rows[2].fence] * 2
    driver.restart()
    assert driver.execute(claim) == grants


def test_prefetching_stops_at_a_batch():
    driver = batch_driver(size=2)
    driver.add([1, 2])
    driver.add([3], type="other")
    driver.add([4, 5])
    driver.add([6], type="other")
    assert [int.from_bytes(id) for id, _, _ in driver.apply(c.ClaimAhead(SESSION, 1, [], 10, 1)).granted] == [1, 2, 3]


def test_large_items_make_a_batch_ready():
    driver = batch_driver()
    for number in (1, 2, 3):
        driver.add([number], payload=bytes(5 * limits.MIB))
    assert driver.start() == [1, 2]


def test_a_batch_is_cut_to_the_leases_that_the_session_may_hold():
    driver = batch_driver(size=600)
    driver.add(range(1, 601))
    driver.add(range(601, 1_201))
    assert len(driver.start(2)) == limits.SESSION_TASKS_MAX


def test_queue_concurrency_counts_items():
    driver = batch_driver()
    driver.execute(c.QueueSet(driver.new_operation_id(), "default", "test", [["concurrency", 3]]))
    driver.add(range(1, 9))
    assert driver.start() == [1, 2, 3]


def test_wait_max_lets_an_overdue_batch_overtake_higher_priorities():
    driver = batch_driver(size=2)
    driver.execute(c.QueueSet(driver.new_operation_id(), "default", "test", [["wait_max_ms", 1_000]]))
    driver.add([1, 2], priority=1)
    driver.add(range(10, 40), type="other", priority=200)
    driver.wait(2_000)
    assert driver.start(10) == [*range(10, 19), 1, 2]


def test_a_repeated_report_halves_a_batch_only_once():
    driver = batch_driver()
    driver.add(range(1, 9))
    items = driver.start(1)
    assert [driver.end(n, Outcome.FAIL, SHARED_FATAL) for n in items] == [ReportOutcome.APPLIED] * 4
    assert [driver.end(n, Outcome.FAIL, SHARED_FATAL) for n in items] == [ReportOutcome.ALREADY] * 4
    driver.restart()
    assert [driver.start(1) for _ in range(3)] == [[1, 2], [3, 4], [5, 6, 7, 8]]


def test_a_manual_retry_returns_an_item_to_full_batches():
    driver = batch_driver(size=2)
    driver.add([1, 2])
    for _ in range(2):
        for n in driver.start():
            driver.end(n, Outcome.FAIL, SHARED_FATAL)
    assert [driver.state(n) for n in (1, 2)] == ["dead"] * 2
    driver.execute(c.Retry(driver.new_operation_id(), [id_of(1), id_of(2)], 0))
    assert driver.start(1) == [1, 2]


@pytest.mark.parametrize(("session", "error"), [(SESSION, InvalidRequest), (OTHER_SESSION, SessionLost)])
def test_a_rule_needs_an_open_session_with_its_type(session, error):
    assert isinstance(LimitDriver().execute(c.BatchesDeclare(session, [["unknown", 2, 0, []]])), error)


@pytest.mark.parametrize(("limit", "value"), [("ENTRY_GRANTS_MAX", 3), ("GRANT_BYTES_MAX", 3_500)])
def test_a_batch_that_does_not_fit_is_left_to_the_next_claim(monkeypatch, limit, value):
    driver = batch_driver(size=2)
    driver.add([1, 2, 3, 4], payload=bytes(1_000))
    monkeypatch.setattr(limits, limit, value)
    assert [driver.start(2), driver.start(2)] == [[1, 2], [3, 4]]


def test_the_halves_of_a_batch_return_after_the_requested_delay():
    driver = batch_driver(size=2)
    driver.add([1, 2], retry=Retry(attempts_max=1))
    for number in driver.start(1):
        driver.end(number, Outcome.FAIL, [["Busy", "later", ""], False, 5_000, None, ["", False], True])
    driver.wait(4_999)
    assert driver.start() == []
    driver.wait(1)
    assert [driver.start(1), driver.start(1)] == [[1], [2]]
