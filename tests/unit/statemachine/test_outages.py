"""What the state machine stores for failing tasks, and how new arguments and a bulk retry change them."""

from typing import Any

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tests.unit.statemachine.jobs import begin_job, run_job
from tq.errors import InvalidState
from tq.model import step_record
from tq.model.enums import CRON_HEADER, JOB_RETRY, Feature, Outcome, ReportOutcome
from tq.model.task_spec import Retry, Spec, encode, parse
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.durable import step_log
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.job_views import dry_run
from tq.store.tables import Table

BACKOFF_MS = 60_000
RETRY = Retry(20, BACKOFF_MS, 1_000, BACKOFF_MS, 0)
UNIQUE = {"unique": ("user", 1), "retry": RETRY}


def start(format_: int = FORMAT) -> Driver:
    driver = Driver(format_=format_)
    driver.open_session(types=("echo", Feature.STEPS, Feature.DURABLE))
    return driver


def fail_new(driver: Driver, n: int, error: Any = None, **fields: Any) -> None:
    driver.submit(n, **{"retry": RETRY, **fields})
    driver.fail(*driver.claim()[0], error=error)


def pass_time(driver: Driver, ms: int) -> None:
    driver.now_ms += ms
    driver.advance(Timer.EXPIRES)
    driver.advance(Timer.DUE)


# ---- New arguments ----


def call(n: int, payload: bytes, **fields: Any) -> bytes:
    return encode(Spec(id_of(n), "echo", payload, **{**UNIQUE, **fields}))


@pytest.mark.parametrize(
    ("format_", "command", "payload"),
    [
        (FORMAT, c.Submit([call(2, b"new")]), b"new"),
        (14, c.Submit([call(2, b"new")]), b"old"),
        (FORMAT, c.Submit([call(2, b"new"), call(3, b"old")]), b"old"),
        (FORMAT, c.Submit([call(2, b"new"), b"invalid"], True), b"old"),
        (FORMAT, c.Submit([call(2, b"new"), b"invalid"], False), b"new"),
        (FORMAT, c.Submit([call(2, b"new", headers=((CRON_HEADER, "nightly"),))]), b"old"),
        (FORMAT, c.Submit([call(2, b"new", unique_ms=1_000)]), b"old"),
    ],
    ids=["new", "format 14", "changed back", "rejected batch", "partial batch", "scheduled run", "timed key"],
)
def test_correction(format_: int, command: c.Submit, payload: bytes) -> None:
    driver = start(format_)
    fail_new(driver, 1, payload=b"old", **UNIQUE)
    driver.execute(command)
    assert parse(driver.txn.get(Table.SPECS, id_of(1))).payload == payload


# ---- The expiry of debounced tasks ----

DEBOUNCED = {"debounce": ("k", 2_000, 0), "expires_in_ms": 10_000}


def queue_behind_predecessor(driver: Driver, **fields: Any) -> tuple[bytes, int]:
    driver.submit(1, **fields)
    pass_time(driver, 2_000)
    (grant,) = driver.claim()
    driver.submit(2, **fields)
    pass_time(driver, 2_000)
    pass_time(driver, 60_000)
    return grant


@pytest.mark.parametrize("fields", [{}, {"order_key": "o"}, {"concurrency_key": ("c", 1)}], ids=str)
def test_debounced_task_has_its_remaining_time_after_its_predecessor(fields: dict[str, Any]) -> None:
    driver = start()
    driver.complete(*queue_behind_predecessor(driver, **DEBOUNCED, **fields))
    pass_time(driver, 7_999)
    assert driver.state(2) == "pending"
    pass_time(driver, 1)
    assert driver.state(2) == "expired"


@pytest.mark.parametrize(("format_", "fields"), [(14, DEBOUNCED), (FORMAT, {"order_key": "o", "expires_in_ms": 9_000})])
def test_other_waits_count_toward_the_expiry(format_: int, fields: dict[str, Any]) -> None:
    driver = start(format_)
    queue_behind_predecessor(driver, **fields)
    assert driver.state(2) == "expired"


def test_waiting_debounced_task_can_be_postponed_and_replaced() -> None:
    driver = start()
    queue_behind_predecessor(driver, **DEBOUNCED)
    assert driver.execute(c.TaskUpdate(driver.new_operation_id(), id_of(2), 5_000, None, None, []))[0] == id_of(2)
    assert driver.view(2)["expires_ms"] == driver.now_ms + 8_000
    pass_time(driver, 5_000)
    driver.submit(3, **DEBOUNCED)
    pass_time(driver, 2_000)
    pass_time(driver, 60_000)
    assert (driver.state(2), driver.state(3)) == ("cancelled", "pending")


# ---- Stored errors ----


def fail_repeatedly(driver: Driver, errors: list[list[str]]) -> list[tuple[bytes, int]]:
    driver.submit(1, retry=RETRY)
    grants = []
    for error in errors:
        grants += driver.claim()
        driver.fail(*grants[-1], error=error)
        pass_time(driver, BACKOFF_MS)
    return grants


@pytest.mark.parametrize(
    ("format_", "tracebacks", "kept"),
    [
        (FORMAT, ["a", "b"], ["a", "b"]),
        (FORMAT, ["a", "b", "c", "d"], ["a", "", "", "d"]),
        (FORMAT, ["a", "b", "", ""], ["a", "b", "", ""]),
        (FORMAT, ["a", "b", "", "d"], ["a", "", "", "d"]),
        (14, ["a", "b", "c"], ["a", "b", "c"]),
    ],
)
def test_only_the_first_and_the_latest_traceback_are_kept(format_: int, tracebacks: list[str], kept: list[str]) -> None:
    driver = start(format_)
    fail_repeatedly(driver, [["E", "m", text] for text in tracebacks])
    assert [row["error"] for row in driver.view(1)["history"]] == [["E", "m", text] for text in kept]


def test_twenty_long_errors_take_little_more_space_than_two() -> None:
    driver, error = start(), ["E", "m" * 4_000, "t" * 8_000]
    grants = fail_repeatedly(driver, [error] * 20)
    assert sum(len(row) for _key, row in driver.txn.scan(Table.HISTORY, b"", None, 100)) < 35_000
    assert driver.fail(*grants[5], error=error) == ReportOutcome.ALREADY
    assert driver.fail(*grants[5], error=["Other", "m", "t"]) != ReportOutcome.ALREADY


A, B = b"a" * 16, b"b" * 16


def step_error(key: bytes, **extras: Any) -> bytes:
    row = step_record.encode_error(key, "pay", 0, ["E", "m", "t"], ["raises"], ["json", b"details"])
    return step_record.with_extras(row, ordinal=1, **extras)


def failed(*keys: bytes) -> list[bytes]:
    return [*map(step_error, keys), step_record.encode_retry(keys)]


RESULT = step_record.encode_result(B, "other", 0, "", None)
REUSING = [step_error(A, ended=[[B, False]]), step_record.encode_retry([A])]
FULL, UNTRACED, TYPE = (
    (["E", "m", "t"], ["raises"], True),
    (["E", "m", ""], ["raises"], True),
    (["E", "", ""], None, False),
)


@pytest.mark.parametrize(
    ("format_", "rows", "errors"),
    [
        (FORMAT, failed(A) * 4, [UNTRACED, TYPE, TYPE, FULL]),
        (FORMAT, failed(A, B) + failed(B, A) * 2, [UNTRACED] * 2 + [TYPE] * 2 + [FULL] * 2),
        (FORMAT, [*failed(A), RESULT, *failed(A) * 2], [UNTRACED, UNTRACED, FULL]),
        (FORMAT, [*failed(A), *REUSING, *failed(A)], [UNTRACED, UNTRACED, FULL]),
        (FORMAT, [*failed(A), *REUSING * 2], [UNTRACED, TYPE, FULL]),
        (FORMAT, [step_error(B), *failed(A) * 2], [FULL, UNTRACED, FULL]),
        (FORMAT, failed(A) * 2 + failed(B), [UNTRACED, FULL, FULL]),
        (FORMAT, [*failed(A), b"\x82\x01\x02", *failed(A)], [FULL, FULL]),
        (14, failed(A) * 3, [FULL] * 3),
    ],
    ids=[
        "outage",
        "concurrent",
        "other work",
        "reuse",
        "same reuse",
        "handled",
        "other step",
        "malformed",
        "format 14",
    ],
)
def test_step_errors_keep_what_a_replay_can_need(format_: int, rows: list[bytes], errors: list[Any]) -> None:
    driver = start(format_)
    driver.submit(1)
    ((id, fence),) = driver.claim()
    driver.execute(c.StepsAppend([[id, fence, number, row, None, False] for number, row in enumerate(rows)]))
    stored = [row for _time, row in step_log.read(driver.txn, id, b"")[0]]
    records = [step_record.decode(row) for row in stored if row[1] == step_record.Kind.ERROR and len(row) > 3]
    assert [(record.error, record.raises, bool(record.details)) for record in records] == errors
    assert {record.ordinal for record in records} == {1}
    assert step_log.read_header_of(driver.txn, id).size_bytes == sum(map(len, stored))


# ---- A bulk retry of scheduled tasks ----


def start_outage() -> Driver:
    """Return a state in which tasks 1 to 3 are waiting for a retry, 4 is dead, and 5 to 8 wait for other reasons."""
    driver = start()
    fail_new(driver, 1)
    fail_new(driver, 2, ["Other", "m", "t"], payload=b"needle")
    driver.submit(3)
    driver.report(*driver.claim()[0], Outcome.FAIL, [["E", "m", "t"], False, 3_600_000])
    driver.make_dead(4)
    driver.submit(5, delay_ms=BACKOFF_MS)
    fail_new(driver, 6, retry=RETRY._replace(base_ms=0))
    driver.advance(Timer.DUE)
    driver.report(*driver.claim()[0], Outcome.SNOOZE, BACKOFF_MS)
    fail_new(driver, 7)
    driver.execute(c.TaskUpdate(driver.new_operation_id(), id_of(7), 3_600_000, None, None, []))
    driver.make_dead(8)
    driver.execute(c.Retry(driver.new_operation_id(), [id_of(8)], BACKOFF_MS))
    driver.now_ms += 1
    return driver


@pytest.mark.parametrize("slice_tasks", [1, 500])
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"state": "scheduled"}, [1, 2, 3]),
        ({"state": "scheduled", "error": "E"}, [1, 3]),
        ({"state": "scheduled", "payload": "needle"}, [2]),
        ({"state": ["dead", "scheduled"]}, [1, 2, 3, 4]),
        ({"queue": "default"}, [4]),
    ],
    ids=str,
)
def test_bulk_retry_ends_only_backoffs(fields: dict[str, Any], expected: list[int], slice_tasks: int) -> None:
    driver = start_outage()
    pages = dry_run(driver.txn, JOB_RETRY, Filter.from_map(fields), driver.now_ms)
    assert sorted(task.id for page in pages for task in page) == list(map(id_of, expected))
    status = run_job(driver, begin_job(driver, JOB_RETRY, fields), slice_tasks)
    driver.advance(Timer.DUE)
    assert status["done"] == status["matched"] == len(expected)
    assert [n for n in range(1, 9) if driver.state(n) == "pending"] == expected
    assert driver.view(1)["attempt"] == 1


def test_bulk_retry_with_a_delay_never_postpones_a_retry() -> None:
    driver = start_outage()
    due_ms = driver.view(1)["due_ms"]
    assert run_job(driver, begin_job(driver, JOB_RETRY, {"state": "scheduled"}, delay_ms=600_000))["done"] == 1
    assert (driver.view(1)["due_ms"], driver.view(3)["due_ms"]) == (due_ms, driver.now_ms + 600_000)


def test_bulk_retry_gives_each_task_one_attempt_while_the_outage_lasts() -> None:
    driver = start_outage()
    operation = begin_job(driver, JOB_RETRY, {"state": "scheduled"})
    while not (status := driver.execute(c.JobStep(operation, 1)))["end"]:
        driver.advance(Timer.DUE)
        for grant in driver.claim():
            driver.report(*grant, Outcome.FAIL, [["E", "m", "t"], False, 7_200_000])
    assert status["done"] == 3


def test_bulk_retry_of_scheduled_tasks_needs_format_15() -> None:
    driver = start(14)
    fields = Filter.from_map({"state": "scheduled"}).to_command()
    assert isinstance(driver.execute(c.JobBegin(driver.new_operation_id(), JOB_RETRY, fields, by="ana")), InvalidState)
