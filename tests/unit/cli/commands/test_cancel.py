"""Tests for ``tq cancel``."""

import json

import attrs
import pytest

from tests.unit.cli.fake import ID, JOB, FakeClient, run
from tq.client.models import Changed, Explanation
from tq.errors import NotFound

FILTER = ["--queue", "mail", "--yes"]


def test_cancel_by_id_can_wait() -> None:
    client = FakeClient(cancel_many=[Changed(ID, "cancelling")], _wait_for_stop="cancelled")
    result = run(client, "cancel", ID, "--grace", "2s", "--wait", "5")
    assert result.stdout.splitlines()[1] == f"{ID}\tcancelled"
    assert client.requests[:2] == [("cancel_many", ([ID],), {"grace": 2.0}), ("_wait_for_stop", (ID, 5.0), {})]


def test_wait_includes_a_stopping_predecessor() -> None:
    facts = iter([{"predecessor": "old"}, {}])
    client = FakeClient(explain=lambda _id: Explanation("cancelled", next(facts)), _wait_for_stop="cancelled")
    assert run(client, "cancel", ID, "--wait", "5").exit_code == 0
    assert ("_wait_for_stop", ("old", 5.0), {}) in client.requests


def test_rejected_cancellation_exits_with_1() -> None:
    result = run(FakeClient(cancel_many=[Changed(ID, "", NotFound("it is unknown"))]), "cancel", ID)
    assert (result.exit_code, result.stderr) == (1, f"tq: {ID}: it is unknown\n")


def test_cancel_by_filter_starts_a_bulk_operation() -> None:
    client = FakeClient()
    result = run(client, "cancel", *FILTER, "--grace", "2s", "--limit", "7")
    assert (result.exit_code, result.stdout) == (0, "cancelled 7 tasks\n")
    ((name, _args, fields),) = client.requests
    del fields["progress"]
    assert (name, fields) == ("cancel_where", {"queue": "mail", "limit": 7, "grace": 2.0})


def test_final_states_in_the_filter_are_ignored() -> None:
    client = FakeClient()
    result = run(client, "cancel", "--state", "dead,failed", "--yes")
    assert (result.exit_code, result.stdout, client.requests) == (0, "cancelled 0 tasks\n", [])
    run(client, "cancel", "--state", "dead,queued", "--state", "running", "--yes")
    assert client.requests[0][2]["state"] == ["queued", "running"]


def test_running_tasks_are_counted_separately() -> None:
    client = FakeClient(cancel_where=attrs.evolve(JOB, finished=True, end="finished"))
    assert run(client, "cancel", *FILTER).stdout == "cancelled 4 tasks, asked 1 task to stop\n"
    document = json.loads(run(client, "cancel", *FILTER, "-o", "json").stdout)
    assert document["operation"] == ID
    assert [document[name] for name in ("done", "asked", "failed")] == [5, 1, 1]


@pytest.mark.parametrize(
    "args", [[], [ID, "--state", "pending"], [ID, "--limit", "3"], ["--queue", "mail", "--wait", "3s"]]
)
def test_invalid_usage_exits_with_2(args: list[str]) -> None:
    client = FakeClient()
    assert run(client, "cancel", *args).exit_code == 2
    assert client.requests == []


@pytest.mark.parametrize(("options", "wait_s"), [([], 5.0), (["--dry-run"], None)])
def test_wait_includes_a_stopping_holder_of_the_key(options: list[str], wait_s: float | None) -> None:
    client = FakeClient(_find_holder=NotFound("no task holds the key"))
    assert run(client, "cancel", "--unique", "k", "--wait", "5", *options).exit_code != 0
    assert client.requests == [("_find_holder", ("k",), {"wait": wait_s})]


def test_the_summary_counts_spared_tasks() -> None:
    result = run(FakeClient(cancel_where=attrs.evolve(JOB, spared=2)), "cancel", "--tag", "t", "--yes")
    assert result.stdout.endswith(", spared 2 tasks (cleanups or shared work)\n")
