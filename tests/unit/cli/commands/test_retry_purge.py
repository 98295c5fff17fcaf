"""Tests for ``tq retry`` and ``tq purge``, including confirmations, dry runs and progress."""

import json
from typing import Any

import attrs
import pytest

from tests.unit.cli.fake import AS_OF, ID, JOB, NOW, FakeClient, make_task, run
from tq.client.models import Changed, DryRun, Job, Page
from tq.errors import InvalidState, PermissionDenied

OTHER = "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91"


def test_rejected_change_exits_with_1() -> None:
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


def test_invalid_id_changes_nothing() -> None:
    client = FakeClient()
    result = run(client, "retry", ID, "nonsense")
    assert result.exit_code == 2
    assert "'nonsense' is not a task ID" in result.stderr
    assert client.requests == []


@pytest.mark.parametrize(("action", "state"), [("retry", "dead"), ("purge", "dead"), ("cancel", "pending")])
def test_filter_requires_confirmation(action: str, state: str) -> None:
    client = FakeClient()
    args = [action, "--state", state, "--queue", "mail", "--limit", "50"]
    alone = run(client, *args)
    assert alone.exit_code == 2
    assert "--yes" in alone.stderr
    assert client.requests == []
    assert run(client, *args, interactive=True, text="n\n").exit_code == 1
    assert client.requests == [("dry_run", (action,), {"state": state, "queue": "mail", "limit": 50})]
    assert run(client, *args, interactive=True, text="y\n").exit_code == 0
    assert client.requests[-1][2]["as_of"] == AS_OF, "tasks newer than the confirmed count must be excluded"
    result = run(client, *args, "--yes")
    assert result.exit_code == 0
    assert "7 tasks" in result.stdout
    name, _args, fields = client.requests[-1]
    assert name == f"{action}_where"
    assert (fields["state"], fields["queue"], fields["limit"]) == (state, "mail", 50)


def test_progress_goes_to_standard_error() -> None:
    def retry(progress: Any, **_fields: Any) -> Job:
        for done in (0, 500, 500, 900):
            progress(Job(ID, "retry", done, done, done == 900))
        return Job(ID, "retry", 900, 900, True)

    result = run(FakeClient(retry_where=retry), "retry", "--state", "dead", "--yes", "-o", "json")
    assert json.loads(result.stdout)["done"] == 900
    assert result.stderr == f"started bulk operation {ID}\nretried 500 so far\n"


@pytest.mark.parametrize("action", ["retry", "purge", "cancel"])
def test_dry_run_changes_nothing(action: str) -> None:
    client = FakeClient()
    result = run(client, action, "--queue", "mail", "--dry-run", "-o", "json")
    document = json.loads(result.stdout)
    assert (document["would"], document["count"], document["at_least"], document["as_of"]) == (action, 3, False, AS_OF)
    assert [row["id"] for row in document["first"]] == [ID] * 3
    assert result.stderr.startswith(f"would {action} 3 tasks")
    assert result.stderr.endswith("--as-of 2001-09-09T01:46:40.250Z\n")
    run(client, action, ID, "--dry-run")
    assert {name for name, _args, _fields in client.requests} == {"dry_run", "get"}


def test_as_of_accepts_the_dry_runs_timestamp() -> None:
    client = FakeClient()
    assert run(client, "purge", "--queue", "mail", "--as-of", "2001-09-09T01:46:40.250Z", "--yes").exit_code == 0
    assert client.requests[-1][2]["as_of"] == AS_OF


def test_purge_by_id_requires_confirmation() -> None:
    client = FakeClient()
    assert run(client, "purge", ID).exit_code == 2
    assert run(client, "purge", ID, "--yes").exit_code == 0


def test_confirmation_states_the_task_count() -> None:
    args = ["--queue", "mail", "--since", "2h"]
    result = run(FakeClient(), "retry", *args, interactive=True, text="n\n")
    assert "Retry 3 tasks with queue mail, since 2h? [y/N]" in result.stderr
    assert result.exit_code == 1
    many = FakeClient(dry_run=DryRun("purge", 70_000, True, (make_task(),) * 20, AS_OF))
    assert "Purge at least 70,000 tasks with" in run(many, "purge", *args, interactive=True, text="n\n").stderr
    some = FakeClient(dry_run=DryRun("purge", 500, False, (make_task(),) * 20, AS_OF))
    result = run(some, "purge", *args, "--limit", "500", interactive=True, text="n\n")
    assert "Purge the first 500 tasks with" in result.stderr
    undone = FakeClient(dry_run=DryRun("purge", 2, False, (make_task(),) * 2, AS_OF, 7))
    result = run(undone, "purge", *args, interactive=True, text="n\n")
    assert "7 tasks to compensate" in result.stderr


def test_no_matches_skips_the_confirmation() -> None:
    none = FakeClient(dry_run=DryRun("retry", 0, False, (), AS_OF))
    result = run(none, "retry", "--state", "dead", interactive=True)
    assert (result.exit_code, result.stdout) == (0, "")
    assert result.stderr.startswith("no task with state dead can be retried\n")
    assert "compensated" in result.stderr


def test_all_filter_options_are_passed_to_the_client() -> None:
    client = FakeClient()
    run(
        client,
        "retry",
        "-s",
        "failed",
        "-t",
        "echo",
        "-q",
        "mail",
        "--tag",
        "x",
        "--id",
        "01",
        "--worker",
        "w",
        "--error",
        "E",
        "--since",
        "1h",
        "--until",
        "1m",
        "--ended-since",
        "1h",
        "--older-than",
        "5m",
        "--delay",
        "10m",
        "--yes",
    )
    _name, _args, fields = client.requests[0]
    del fields["progress"]
    assert fields == {
        "state": "failed",
        "type": "echo",
        "queue": "mail",
        "tag": "x",
        "id_prefix": "01",
        "worker": "w",
        "error": "E",
        "created_since": NOW - 3600,
        "created_until": NOW - 60,
        "ended_since": NOW - 3600,
        "ended_until": NOW - 300,
        "delay": 600.0,
        "limit": None,
    }


def test_ctrl_c_reports_that_the_operation_continues() -> None:
    def purge(progress: Any, **_fields: Any) -> Job:
        progress(JOB)
        raise KeyboardInterrupt

    result = run(FakeClient(purge_where=purge), "purge", "--state", "completed", "--yes")
    assert result.exit_code == 130
    assert result.stderr.startswith(f"started bulk operation {ID}")
    assert result.stderr.endswith(f"(5 purged so far). To stop it, run `tq jobs stop {ID}`\n")


def test_stopped_operation_is_reported() -> None:
    stopped = attrs.evolve(JOB, finished=True, end="stopped", stopped_by="ben")
    result = run(FakeClient(retry_where=stopped), "retry", "--state", "dead", "--yes")
    assert (result.exit_code, result.stdout) == (1, "retried 5 tasks\n")
    assert "stopped by ben" in result.stderr


def test_ctrl_c_before_a_response_reports_an_unknown_outcome() -> None:
    result = run(FakeClient(retry_where=KeyboardInterrupt()), "retry", "--state", "dead", "--yes")
    assert result.exit_code == 130
    assert "may or may not have started" in result.stderr


def test_terminal_progress_overwrites_one_line() -> None:
    def purge(progress: Any, **_fields: Any) -> Job:
        for done in (500, 900):
            progress(Job(ID, "purge", done, done, False))
        return Job(ID, "purge", 901, 901, True)

    result = run(FakeClient(purge_where=purge), "purge", "--state", "dead", "--yes", terminal=True, interactive=True)
    assert result.stderr == f"started bulk operation {ID}\n\rpurged 500 so far\rpurged 900 so far\n"
    assert result.stdout == "purged 901 tasks\n"


@pytest.mark.parametrize(
    "args",
    [
        ["retry"],
        ["purge"],
        ["retry", ID, "--state", "dead"],
        ["purge", ID, "--since", "1h"],
        ["retry", ID, "--limit", "3"],
        ["retry", ID, "--as-of", "1h"],
        ["purge", "--state", "dead", "--as-of", "1h", "--dry-run"],
        ["retry", "--state", "dead", "--delay", "x", "--yes"],
        ["retry", "--older-than", "x", "--yes"],
    ],
)
def test_invalid_usage_exits_with_2(args: list[str]) -> None:
    client = FakeClient()
    assert run(client, *args).exit_code == 2
    assert client.requests == []


def test_ctrl_c_at_the_prompt_changes_nothing() -> None:
    client = FakeClient()
    result = run(client, "purge", ID, interactive=True, text="")  # End of input is treated like Ctrl-C.
    assert result.exit_code == 130
    assert "\ntq: aborted" in result.stderr
    assert [method for method, *_ in client.requests] == ["get"]


def test_alone_option_requires_ids() -> None:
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


@pytest.mark.parametrize("action", ["purge", "retry", "cancel"])
def test_a_dry_run_for_a_group_states_how_many_tasks_are_in_it(action: str) -> None:
    assert "42 member tasks" in run(with_nested_group(), action, ID, "--dry-run").stderr


def test_a_key_that_may_not_read_can_still_confirm_a_purge() -> None:
    client = FakeClient(get=PermissionDenied("no"))
    assert run(client, "purge", ID, interactive=True, text="y\n").exit_code == 0


@pytest.mark.parametrize("action", ["retry", "purge"])
@pytest.mark.parametrize("options", [[], ["--dry-run"]], ids=["confirmation", "dry run"])
def test_only_a_retry_warns_about_start_times(action: str, options: list[str]) -> None:
    result = run(FakeClient(), action, "--queue", "mail", *options, interactive=True, text="n\n")
    assert ("not_before" in result.stderr) == (action == "retry")
