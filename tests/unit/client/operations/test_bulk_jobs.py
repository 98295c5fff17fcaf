"""Bulk operations against a real state machine."""

from collections.abc import Iterator

import pytest

from tests.unit.client.fake_broker import FakeBroker
from tests.unit.client.machine_broker import MachineBroker
from tq import Client
from tq.client.operations import bulk_jobs
from tq.errors import InvalidRequest, NotFound, WaitTimeout


@pytest.fixture
def client() -> Iterator[Client]:
    with FakeBroker(MachineBroker()) as broker, Client(broker.address) as client:
        yield client


def test_cancel_where_cancels_all_matching_tasks(client: Client) -> None:
    ids = [client.submit("echo", queue="mail").id for _ in range(5)]
    other = client.submit("echo").id
    session = client.register_worker(["echo"], ["mail"])
    session.claim()
    progress: list[int] = []
    job = client.cancel_where(queue="mail", grace=60, progress=lambda job: progress.append(job.done))
    assert (job.verb, job.done, job.asked, job.failed, job.finished) == ("cancel", 5, 1, 0, True)
    assert progress[-1] == 5
    assert [client.get(id).state for id in (ids[0], ids[1], other)] == ["running", "cancelled", "pending"]
    assert client.cancel_where(queue="nobody").done == 0


@pytest.mark.parametrize("verb", ["cancel_where", "purge_where", "retry_where"])
def test_filters_that_are_all_none_are_rejected(client: Client, verb: str) -> None:
    with pytest.raises(InvalidRequest, match=rf"{verb}\(queue=None, type=None\) would"):
        getattr(client, verb)(queue=None, type=None)
    assert getattr(client, verb)(queue=None, type="nothing").done == 0


def test_limit_selects_the_newest_tasks(client: Client) -> None:
    ids = [client.submit("echo").id for _ in range(5)]
    assert client.cancel_where(limit=2).done == 2
    assert [client.get(id).state for id in ids] == ["pending"] * 3 + ["cancelled"] * 2


def test_dry_run_counts_without_changing(client: Client) -> None:
    ids = [client.submit("echo", queue="mail").id for _ in range(5)]
    client.cancel_many(ids[:2])
    dry = client.dry_run("cancel", queue="mail")
    assert (dry.verb, dry.count, dry.at_least, [info.id for info in dry.first]) == ("cancel", 3, False, ids[:1:-1])
    assert {info.id for info in client.dry_run("retry", state="cancelled").first} == set(ids[:2])
    assert client.dry_run("purge", limit=1).count == 1
    with pytest.raises(InvalidRequest, match="retry, purge, cancel"):
        client.dry_run("drop")  # type: ignore[arg-type]


def test_as_of_excludes_newer_tasks(client: Client) -> None:
    client.submit("echo")
    assert client.cancel_where(as_of=1).done == client.purge_where(as_of=1).done == 0
    assert client.cancel_where(as_of=1 << 33).done == client.retry_where(state="cancelled", as_of=1 << 33).done == 1


def test_job_continues_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_jobs, "POLL_MS_MIN", 60_000)
    with FakeBroker(MachineBroker()) as broker, Client(broker.address) as client:
        for _ in range(5):
            client.submit("echo")
        with pytest.raises(WaitTimeout, match="continues") as caught:
            client.cancel_where(timeout=59)
        (job,) = client.jobs()
        assert (job.operation, job.finished) == (caught.value.detail["job"], False)
        assert job.by == client._operations.caller_name
        assert client.stop_job(job.operation).end == "stopped"
        assert client.jobs(limit=1) == [client.get_job(job.operation)]
        with pytest.raises(NotFound):
            client.get_job(bytes(16))


def test_job_filter_can_be_reused() -> None:
    with FakeBroker(MachineBroker()) as broker, Client(broker.address) as client:
        job = client.purge_where(state=["dead", "expired"], created_since=5, ended_until=7.5, queue="mail")
        assert job.filter == {"state": ["expired", "dead"], "created_since": 5, "ended_until": 7.5, "queue": "mail"}
        assert client.purge_where(**job.filter).filter == job.filter  # type: ignore[arg-type]
