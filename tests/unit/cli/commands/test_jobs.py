"""Tests for ``tq jobs``."""

import json

import attrs

from tests.unit.cli.fake import ID, JOB, FakeClient, run
from tq.client.models import Job

OVER = attrs.evolve(JOB, operation="0192f3c5" + ID[8:], finished=True, end="limit")


def test_jobs_are_listed_with_their_filters() -> None:
    header, first, second = run(FakeClient(jobs=[JOB, OVER]), "jobs").stdout.splitlines()
    row = dict(zip(header.split("\t"), first.split("\t"), strict=True))
    assert row["tasks"] == "queue mail, until 2001-09-09T01:46:40.250Z"
    assert [row[name] for name in ("verb", "state", "done", "failed", "by")] == ["cancel", "running", "5", "1", "ana"]
    assert "\tlimit\t" in second
    assert json.loads(run(FakeClient(), "jobs", "-o", "json").stdout)[0]["filter"]["queue"] == "mail"
    assert "no bulk operations" in run(FakeClient(jobs=[]), "jobs", terminal=True).stderr


def test_id_prefix_selects_a_job() -> None:
    client = FakeClient(jobs=[JOB, OVER])
    assert "queue mail" in run(client, "jobs", "show", "0192-f3c4").stdout
    assert client.requests[-1] == ("get_job", (ID,), {})
    for digits, expected in (("0192", "'0192' matches several"), ("ffff", "'ffff' matches no")):
        result = run(client, "jobs", "stop", digits)
        assert (result.exit_code, expected in result.stderr) == (1, True)


def test_stop_reports_the_outcome() -> None:
    stopped = attrs.evolve(JOB, finished=True, end="stopped", stopped_by="ben")
    client = FakeClient(stop_job=stopped)
    assert run(client, "jobs", "stop", ID).stdout == f"bulk cancel {ID} stopped. Tasks changed: 5\n"
    assert client.requests == [("stop_job", (ID,), {})]
    late = run(FakeClient(stop_job=OVER), "jobs", "stop", ID)
    assert f"{OVER.operation} had already finished (limit)" in late.stdout


def test_job_from_an_old_broker_is_listed() -> None:
    result = run(FakeClient(jobs=[Job(ID, "retry", 7, 7, True, end="finished")]), "jobs")
    assert f"{ID}\tretry\tfinished\t7\t0\t" in result.stdout
