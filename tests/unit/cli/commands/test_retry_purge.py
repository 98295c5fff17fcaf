"""tq retry and tq purge: by id and by filter, with questions, dry runs and progress."""

from __future__ import annotations

import json
from typing import Any

import attrs
import pytest

from tests.unit.cli.fake import AS_OF, ID, JOB, NOW, FakeClient, make_task, run
from tq.client.models import Changed, DryRun, Job, Page
from tq.errors import InvalidState, PermissionDenied

OTHER = "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91"


def test_a_refused_change_exits_with_1() -> None:
    client = FakeClient(
        retry_many=[
            Changed(ID, "pending"),
            Changed(OTHER, "completed", InvalidState(f"{OTHER.replace('-', '')} is completed")),
        ]
    )
    result = run(client, "retry", ID, OTHER)
    assert result.exit_code == 1
    assert f"{OTHER}: {OTHER} is completed" in result.stderr
    assert result.stdout.splitlines() == ["id\tstate", f"{ID}\tpending"]


def test_with_an_id_that_is_none_nothing_is_changed() -> None:
    client = FakeClient()
    result = run(client, "retry", ID, "nonsense")
    assert result.exit_code == 2
    assert "'nonsense' is not a task ID" in result.stderr
    assert client.requests == []


@pytest.mark.parametrize(("verb", "state"), [("retry", "dead"), ("purge", "dead"), ("cancel", "pending")])
def test_by_filter_asks_first(verb: str, state: str) -> None:
    client = FakeClient()
    args = [verb, "--state", state, "--queue", "mail", "--limit", "50"]
    alone = run(client, *args)
    assert alone.exit_code == 2
    assert "--yes" in alone.stderr
    assert client.requests == []
    assert run(client, *args, interactive=True, text="n\n").exit_code == 1
    assert client.requests == [("dry_run", (verb,), {"state": state, "queue": "mail", "limit": 50})]
    assert run(client, *args, interactive=True, text="y\n").exit_code == 0
    assert client.requests[-1][2]["as_of"] == AS_OF, "it touches more than was said"
    result = run(client, *args, "--yes")
    assert result.exit_code == 0
    assert "7 tasks" in result.stdout
    name, _args, fields = client.requests[-1]
    assert name == f"{verb}_where"
    assert (fields["state"], fields["queue"], fields["limit"]) == (state, "mail", 50)


def test_progress_goes_to_standard_error() -> None:
    def retry(progress: Any, **_fields: Any) -> Job:
        for done in (0, 500, 500, 900):
            progress(Job(ID, "retry", done, done, done == 900))
        return Job(ID, "retry", 900, 900, True)

    result = run(FakeClient(retry_where=retry), "retry", "--state", "dead", "--yes", "-o", "json")
    assert json.loads(result.stdout)["done"] == 900
    assert result.stderr == "retried 500 so far\n"


@pytest.mark.parametrize("verb", ["retry", "purge", "cancel"])
def test_dry_run_changes_nothing(verb: str) -> None:
    client = FakeClient()
    result = run(client, verb, "--queue", "mail", "--dry-run", "-o", "json")
    found = json.loads(result.stdout)
    assert (found["would"], found["count"], found["at_least"], found["as_of"]) == (verb, 3, False, AS_OF)
    assert [row["id"] for row in found["first"]] == [ID] * 3
    assert result.stderr.startswith(f"would {verb} 3 tasks")
    assert result.stderr.endswith("--as-of 2001-09-09T01:46:40.250Z\n")
    run(client, verb, ID, "--dry-run")
    assert {name for name, _args, _fields in client.requests} == {"dry_run", "get"}


def test_what_a_dry_run_says_can_be_typed() -> None:
    client = FakeClient()
    assert run(client, "purge", "--queue", "mail", "--as-of", "2001-09-09T01:46:40.250Z", "--yes").exit_code == 0
    assert client.requests[-1][2]["as_of"] == AS_OF


def test_purge_by_id_asks_too() -> None:
    client = FakeClient()
    assert run(client, "purge", ID).exit_code == 2
    assert run(client, "purge", ID, "--yes").exit_code == 0


def test_the_question_says_how_many() -> None:
    args = ["--queue", "mail", "--since", "2h"]
    asked = run(FakeClient(), "retry", *args, interactive=True, text="n\n")
    assert "Retry 3 tasks with queue mail, since 2h? [y/N]" in asked.stderr
    assert asked.exit_code == 1
    many = FakeClient(dry_run=DryRun("purge", 70_000, True, (make_task(),) * 20, AS_OF))
    assert "Purge at least 70,000 tasks with" in run(many, "purge", *args, interactive=True, text="n\n").stderr
    some = FakeClient(dry_run=DryRun("purge", 500, False, (make_task(),) * 20, AS_OF))
    asked = run(some, "purge", *args, "--limit", "500", interactive=True, text="n\n")
    assert "Purge the first 500 tasks with" in asked.stderr
    undone = FakeClient(dry_run=DryRun("purge", 2, False, (make_task(),) * 2, AS_OF, 7))
    asked = run(undone, "purge", *args, interactive=True, text="n\n")
    assert "7 tasks to compensate" in asked.stderr


def test_where_nothing_matches_nothing_is_asked() -> None:
    none = FakeClient(dry_run=DryRun("retry", 0, False, (), AS_OF))
    result = run(none, "retry", "--state", "dead", interactive=True)
    assert (result.exit_code, result.stdout) == (0, "")
    assert result.stderr.startswith("no task with state dead can be retried\n")
    assert "tq run-again" in result.stderr


def test_every_filter_reaches_the_job() -> None:
    client = FakeClient()
    run(
        client, "retry", "-s", "failed", "-t", "echo", "-q", "mail", "--tag", "x", "--id", "01", "--worker", "w", "--error", "E",
        "--since", "1h", "--until", "1m", "--ended-since", "1h", "--older-than", "5m", "--delay", "10m", "--yes",
    )  # fmt: skip
    _name, _args, fields = client.requests[0]
    del fields["progress"]
    assert fields == {
        "state": "failed", "type": "echo", "queue": "mail", "tag": "x", "id_prefix": "01", "worker": "w", "error": "E",
        "created_since": NOW - 3600, "created_until": NOW - 60, "ended_since": NOW - 3600, "ended_until": NOW - 300,
        "delay": 600.0, "limit": None,
    }  # fmt: skip


OLD = Job(ID, "purge", 1_500, 1_500, False)


@pytest.mark.parametrize(
    ("job", "said"),
    [
        (JOB, f"(5 purged so far). To stop it, run `tq jobs stop {ID}`\n"),
        (OLD, "continues (1,500 purged so far)\n"),
    ],
    ids=["today", "first release"],
)  # fmt: skip
def test_ctrl_c_ends_the_waiting_and_says_that_the_work_goes_on(job: Job, said: str) -> None:
    def purge(progress: Any, **_fields: Any) -> Job:
        progress(job)
        raise KeyboardInterrupt

    result = run(FakeClient(purge_where=purge), "purge", "--state", "completed", "--yes")
    assert result.exit_code == 130
    assert result.stderr.startswith(f"started bulk operation {ID}") == (job is JOB)
    assert result.stderr.endswith(said)


def test_who_waits_for_a_job_learns_that_it_was_stopped() -> None:
    stopped = attrs.evolve(JOB, finished=True, end="stopped", stopped_by="ben")
    result = run(FakeClient(retry_where=stopped), "retry", "--state", "dead", "--yes")
    assert (result.exit_code, result.stdout) == (1, "retried 5 tasks\n")
    assert "stopped by ben" in result.stderr


def test_ctrl_c_before_an_answer_promises_nothing() -> None:
    result = run(FakeClient(retry_where=KeyboardInterrupt()), "retry", "--state", "dead", "--yes")
    assert result.exit_code == 130
    assert "may or may not have started" in result.stderr


def test_progress_on_a_terminal_stays_on_its_line() -> None:
    def purge(progress: Any, **_fields: Any) -> Job:
        for done in (500, 900):
            progress(Job(ID, "purge", done, done, False))
        return Job(ID, "purge", 901, 901, True)

    result = run(FakeClient(purge_where=purge), "purge", "--state", "dead", "--yes", terminal=True, interactive=True)
    assert result.stderr == "\rpurged 500 so far\rpurged 900 so far\n"
    assert result.stdout == "purged 901 tasks\n"


@pytest.mark.parametrize(
    "args",
    [
        ["retry"], ["purge"], ["retry", ID, "--state", "dead"], ["purge", ID, "--since", "1h"], ["retry", ID, "--limit", "3"],
        ["retry", ID, "--as-of", "1h"], ["purge", "--state", "dead", "--as-of", "1h", "--dry-run"],
        ["retry", "--state", "dead", "--delay", "x", "--yes"], ["retry", "--older-than", "x", "--yes"],
    ],
)  # fmt: skip
def test_wrong_usage_exits_with_2(args: list[str]) -> None:
    client = FakeClient()
    assert run(client, *args).exit_code == 2
    assert client.requests == []


def test_ctrl_c_at_the_question_does_nothing() -> None:
    client = FakeClient()
    result = run(client, "purge", ID, interactive=True, text="")  # the end of the input is taken for it
    assert result.exit_code == 130
    assert "\ntq: aborted" in result.stderr
    assert [verb for verb, *_ in client.requests] == ["get"]


def test_retry_alone() -> None:
    client = FakeClient()
    run(client, "retry", ID, "--alone")
    assert client.requests[-1][2] == {"delay": 0.0, "alone": True}
    result = run(client, "retry", "--state", "dead", "--alone", "--yes")
    assert (result.exit_code, "--alone" in result.stderr) == (2, True)


def with_nested_group() -> FakeClient:
    """Return a client for which ID is a group of 2 tasks and a group of 40 tasks, and OTHER is a task."""
    members = {
        ID: [
            make_task(id="a"),
            make_task(id="b"),
            make_task(id="c", state="purged"),
            make_task(id="inner", members={"total": 40}),
        ],
        "inner": [make_task(id=str(number)) for number in range(40)],
    }
    return FakeClient(
        get=lambda id, **_: make_task(id=id, members={"total": 4} if id == ID else None),
        group_members=lambda id, **_: Page(members[id], None),
    )


def test_purging_a_group_states_how_many_tasks_are_in_it() -> None:
    assert "1 task and 1 group with 42 member tasks" in run(with_nested_group(), "purge", ID, OTHER).stderr


@pytest.mark.parametrize("verb", ["purge", "retry", "cancel"])
def test_a_dry_run_for_a_group_states_how_many_tasks_are_in_it(verb: str) -> None:
    assert "42 member tasks" in run(with_nested_group(), verb, ID, "--dry-run").stderr


def test_a_key_that_may_not_read_can_still_confirm_a_purge() -> None:
    client = FakeClient(get=PermissionDenied("no"))
    assert run(client, "purge", ID, interactive=True, text="y\n").exit_code == 0
