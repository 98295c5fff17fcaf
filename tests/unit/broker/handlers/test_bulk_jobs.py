"""Tests for the requests that start, list, stop and preview bulk operations."""

from typing import Any

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import BrokerRig, Peer, connect_with_task, task, task_id
from tq import limits
from tq.errors import InvalidRequest, InvalidState, NotFound, PermissionDenied
from tq.model.enums import Feature
from tq.protocol import messages as m

JOB = b"j" * 16


@pytest.fixture
def rig() -> BrokerRig:
    return BrokerRig()


def ended(peer: Peer, id: bytes = JOB) -> dict[str, Any]:
    for _ in range(100):
        (job,) = peer.call(m.Jobs, id).jobs
        if job["end"]:
            return dict(job)
        peer.rig.advance_ms(50)
    raise AssertionError(job)


def test_bulk_cancel_creates_a_job(rig: BrokerRig) -> None:
    peer = rig.connect()
    peer.submit(*[task(n, queue="mail") for n in range(5)], task(5))
    job = peer.call(m.BeginJob, JOB, "cancel", {"queue": "mail"}, by="ana@here").job
    assert (job["verb"], job["by"], job["filter"], job["end"]) == ("cancel", "ana@here", {"queue": "mail"}, None)
    assert (ended(peer)["done"], peer.state(task_id(0)), peer.state(task_id(5))) == (5, "cancelled", "pending")
    assert peer.call(m.BeginJob, JOB, "cancel", {"queue": "mail"}).job == ended(peer)


def test_legacy_retry_request_creates_the_same_job(rig: BrokerRig) -> None:
    peer = rig.connect()
    peer.submit(task(1))
    peer.call(m.CancelTask, [task_id(1)], 0)
    assert peer.call(m.RetryTasks, JOB, None, {"state": "cancelled"}).job == [JOB, 0, 0, 0, False]
    job = ended(peer)
    assert (job["verb"], job["done"], bool(job["by"])) == ("retry", 1, True)
    assert peer.call(m.RetryTasks, JOB, None, {"state": "cancelled"}).job == [JOB, 0, 1, 1, True]


def test_job_can_be_stopped(rig: BrokerRig, monkeypatch: pytest.MonkeyPatch) -> None:
    peer = rig.connect()
    monkeypatch.setattr(rig.broker.leadership.services[3], "run_once", lambda: None)
    peer.submit(task(1))
    peer.call(m.BeginJob, JOB, "cancel", {})
    job = peer.call(m.StopJob, JOB, "ben").job
    assert (job["end"], job["stopped_by"], job["done"]) == ("stopped", "ben", 0)
    assert [one["operation"] for one in peer.call(m.Jobs).jobs] == [JOB]
    with pytest.raises(NotFound):
        peer.call(m.StopJob, b"x" * 16)


def test_dry_run_changes_nothing_and_its_cutoff_excludes_newer_tasks(rig: BrokerRig) -> None:
    peer = rig.connect()
    peer.submit(*[task(n) for n in range(30)])
    reported = peer.call(m.DryRun, "cancel", {})
    assert (reported.count, reported.is_whole, len(reported.tasks), peer.state(task_id(1))) == (30, True, 20, "pending")
    peer.submit(task(50))  # In the same millisecond.
    peer.call(m.BeginJob, JOB, "cancel", {}, as_of_ms=reported.as_of_ms)
    assert (ended(peer)["done"], peer.state(task_id(50))) == (30, "pending")
    assert peer.call(m.DryRun, "cancel", {}, 5).count == 1


def test_dry_run_counts_the_compensations_of_a_cancel(rig: BrokerRig) -> None:
    peer = connect_with_task(rig)
    session = peer.register(types=("work", Feature.STEPS))
    (grant,) = peer.claim(session, 1)
    peer.call(m.AppendSteps, session, [[task_id(1), grant[3], n, b"", task(10 + n), False] for n in range(3)])
    assert [peer.call(m.DryRun, verb, {}, undos=True).undos for verb in ("cancel", "retry")] == [3, 0]
    assert peer.call(m.DryRun, "cancel", {}).undos == 0, "clients of 0.2.0 reject a reply with more fields"


def test_dry_run_that_times_out_reports_a_lower_limit(rig: BrokerRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DRY_RUN_MS", 0)
    peer = rig.connect()
    peer.submit(*[task(n) for n in range(600)])
    reported = peer.call(m.DryRun, "cancel", {})
    assert (reported.count, reported.is_whole) == (500, False)


def test_invalid_requests_are_rejected(rig: BrokerRig) -> None:
    peer = rig.connect()
    for kind, first in ((m.BeginJob, (JOB,)), (m.DryRun, ())):
        with pytest.raises(InvalidRequest, match="retry, purge, cancel"):
            peer.call(kind, *first, "drop", {})
        with pytest.raises(InvalidState):
            peer.call(kind, *first, "cancel", {"state": "dead"})


def test_restricted_key_sees_only_jobs_of_its_queues() -> None:
    rig = Guarded()
    admin = rig.connect_with_key(ADMIN)
    ana = rig.connect_with_key(make_key(admin, "ana", "submit", "read", "operate", queues=["mail.*"]))
    for kind, first in ((m.BeginJob, (JOB,)), (m.DryRun, ())):
        for selected in ({}, {"queue": "secret"}):
            with pytest.raises(PermissionDenied):
                ana.call(kind, *first, "cancel", selected)
    admin.call(m.BeginJob, JOB, "cancel", {"queue": "secret"})
    assert ana.call(m.BeginJob, b"a" * 16, "cancel", {"queue": "mail.a"}, by="somebody else").job["by"] == "ana"
    assert [job["operation"] for job in ana.call(m.Jobs).jobs] == [b"a" * 16]
    assert len(admin.call(m.Jobs).jobs) == 2
    for kind in (m.Jobs, m.StopJob):
        with pytest.raises(NotFound):
            ana.call(kind, JOB)
    assert admin.call(m.Audit).rows[0]["what"] == "tasks.cancel"


def test_dry_run_omits_a_task_that_is_purged_while_it_counts(rig, monkeypatch):
    peer = rig.connect()
    monkeypatch.setattr("tq.statemachine.views.job_views.ENDED_PAGE", 1)
    ids = [task_id(n) for n in range(100)]
    peer.submit(*[task(n) for n in range(100)])
    peer.call(m.CancelTask, ids, 0)
    rid = peer.ask(m.DryRun, "purge", {})
    peer.call(m.PurgeTasks, JOB, ids[:1], None)
    assert [row["id"] for row in peer.reply(rid).tasks] == ids[1 : limits.DRY_RUN_SAMPLE_TASKS]
