"""Bulk operations started by JOB_BEGIN: cancellation, timestamps, stopping, retention and dry runs."""

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tests.unit.statemachine.jobs import begin_job, run_job
from tq import limits
from tq.errors import Conflict, InvalidState, NotFound
from tq.model.enums import JOB_CANCEL, JOB_PURGE, JOB_RETRY
from tq.statemachine import commands as c
from tq.statemachine.commands import Timer
from tq.statemachine.tasks import bulk_jobs
from tq.statemachine.views import queries
from tq.statemachine.views.filters import Filter
from tq.statemachine.views.job_views import dry_run
from tq.store.tables import Table

ALL: list[object] = [None] * 5


def test_cancel_job_ends_queued_and_signals_running_tasks() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, 2, 3, 4, 5)
    ((running, _),) = d.claim()
    d.submit(6, queue="other")
    status = run_job(d, begin_job(d, JOB_CANCEL, {"queue": "default"}, delay_ms=5_000), 2)
    assert (status["matched"], status["done"], status["asked"], status["end"]) == (5, 5, 1, "finished")
    assert [d.state(n) for n in range(1, 7)] == ["running", *["cancelled"] * 4, "pending"]
    assert running == id_of(1)
    d.now_ms += 5_000
    assert d.advance(Timer.GRACE) == 1


def test_cancel_job_ignores_later_tasks_regardless_of_id() -> None:
    d = Driver()
    d.submit(5)
    operation = begin_job(d, JOB_CANCEL)
    d.now_ms += 1
    d.submit(4, 6)
    assert run_job(d, operation)["done"] == 1
    assert [d.state(n) for n in (4, 5, 6)] == ["pending", "cancelled", "pending"]


def test_job_accepts_earlier_cutoff() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(2)
    d.make_dead(4)
    d.submit(1, queue="other")
    seen_ms = d.now_ms
    d.now_ms += 1
    d.execute(c.Retry(d.new_operation_id(), [id_of(4)]))
    d.fail(*dict(d.claim(2)).popitem(), permanent=True)
    d.submit(3)
    assert run_job(d, begin_job(d, JOB_CANCEL, as_of_ms=seen_ms))["done"] == 1
    assert run_job(d, begin_job(d, JOB_PURGE, as_of_ms=seen_ms))["done"] == 1
    assert [d.state(n) for n in (1, 3, 4)] == ["cancelled", "pending", "dead"]


def test_future_cutoff_is_clamped_to_now() -> None:
    d = Driver()
    operation = begin_job(d, JOB_CANCEL, as_of_ms=d.now_ms + 1_000)
    d.now_ms += 500
    d.submit(1)
    assert run_job(d, operation)["done"] == 0


def test_cancel_job_scans_widely_and_survives_restart() -> None:
    d = Driver()
    d.submit(*range(100))
    d.execute(c.Cancel([id_of(n) for n in range(20, 100)], 0))
    operation = begin_job(d, JOB_CANCEL)
    first = d.execute(c.JobStep(operation, 10))
    assert (first["looked"], first["done"], first["end"]) == (80, 0, None)
    d.restart()
    second = d.execute(c.JobStep(operation, 10))
    assert (second["looked"], second["done"], second["end"]) == (90, 10, None)
    assert run_job(d, operation, 10)["done"] == 20


def test_limited_cancel_job_takes_newest_tasks() -> None:
    d = Driver()
    d.submit(1, 2, 3)
    status = run_job(d, begin_job(d, JOB_CANCEL, limit=2))
    assert (status["done"], status["end"]) == (2, "limit")
    assert [d.state(n) for n in (1, 2, 3)] == ["pending", "cancelled", "cancelled"]


def test_large_histories_and_specs_make_slices_smaller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 2_500)
    d = Driver()
    d.submit(*range(7), payload=bytes(1_000), tags=("eu",))
    operation = begin_job(d, JOB_CANCEL, {"tag": "eu"})
    assert d.execute(c.JobStep(operation, 500))["done"] == 3
    assert run_job(d, operation)["done"] == 7


def test_stopping_job_keeps_its_work() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(*range(5))
    operation = begin_job(d, JOB_RETRY)
    d.execute(c.JobStep(operation, 2))
    status = d.execute(c.JobStop(operation, "ben"))
    assert (status["done"], status["end"], status["by"], status["stopped_by"]) == (2, "stopped", "ana", "ben")
    assert d.execute(c.JobStop(operation, "carl")) == d.execute(c.JobStep(operation, 2)) == status
    assert queries.list_unfinished_jobs(d.txn) == []
    assert sum(d.state(n) == "dead" for n in range(5)) == 3
    assert isinstance(d.execute(c.JobStop(d.new_operation_id(), "ben")), NotFound)


def test_legacy_job_can_be_stopped() -> None:
    d = Driver()
    operation = d.new_operation_id()
    d.execute(c.JobStart(operation, JOB_PURGE, ALL))
    assert d.execute(c.JobStop(operation, "ben")) == [operation, JOB_PURGE, 0, 0, True]
    assert d.execute(c.JobBegin(operation, JOB_PURGE, ALL)) == [operation, JOB_PURGE, 0, 0, True]


def test_repeated_operation_starts_no_job() -> None:
    d = Driver()
    d.submit(1)
    operation = begin_job(d, JOB_CANCEL)
    assert d.execute(c.JobBegin(operation, JOB_CANCEL, ALL))["by"] == "ana"
    status = run_job(d, operation)
    d.submit(2)
    assert d.execute(c.JobBegin(operation, JOB_CANCEL, ALL)) == status
    assert isinstance(d.execute(c.Retry(operation, [id_of(1)])), Conflict)


def test_job_rejects_inapplicable_states() -> None:
    d = Driver()
    for verb, state in ((JOB_CANCEL, "dead"), (JOB_RETRY, "completed"), (JOB_PURGE, "running")):
        command = c.JobBegin(d.new_operation_id(), verb, Filter.from_map({"state": state}).to_command())
        assert isinstance(d.execute(command), InvalidState)


def test_jobs_are_listed_until_deduplication_window_ends() -> None:
    d = Driver()
    d.submit(1)
    finished = [begin_job(d, JOB_CANCEL) for _ in range(3)]
    for operation in finished:
        d.now_ms += 1
        run_job(d, operation)
    unfinished = [begin_job(d, JOB_PURGE), begin_job(d, JOB_PURGE)]
    page, cursor = bulk_jobs.list_page(d.txn, 2, None)
    more, end = bulk_jobs.list_page(d.txn, 2, cursor)
    result = [job["operation"] for job in page + more if isinstance(job, dict)]
    assert (result, end) == ([*unfinished[::-1], *finished[::-1]], None)
    assert bulk_jobs.find(d.txn, finished[0])["done"] == 1  # type: ignore[call-overload]
    d.now_ms += limits.TOMBSTONE_KEEP_MS_DEFAULT
    assert d.advance(Timer.OPERATION) == 3
    assert len(bulk_jobs.list_page(d.txn, 9, None)[0]) == 2
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert d.txn.count(Table.KEYS) == 0
    with pytest.raises(NotFound):
        bulk_jobs.find(d.txn, finished[0])


def test_dry_run_matches_job_tasks_and_order() -> None:
    d = Driver()
    d.open_session()
    d.make_dead(4)
    d.now_ms += 1
    d.make_dead(5, 6)
    d.submit(1, 2, 3)
    until_ms = d.now_ms
    d.now_ms += 1
    d.submit(7)
    for verb, fields, expected in (
        (JOB_CANCEL, {}, [3, 2, 1]),
        (JOB_CANCEL, {"queue": "never"}, []),
        (JOB_RETRY, {"state": "dead"}, [4, 5, 6]),
        (JOB_PURGE, {}, [4, 5, 6]),
    ):
        pages = dry_run(d.txn, verb, Filter.from_map(fields), until_ms)  # type: ignore[arg-type]
        assert [task.id for page in pages for task in page] == [id_of(n) for n in expected]
    with pytest.raises(InvalidState):
        next(dry_run(d.txn, JOB_CANCEL, Filter.from_map({"state": "dead"}), until_ms))
