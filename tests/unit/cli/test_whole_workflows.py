"""The ``--workflow`` option and the note of ``tq cancel``, in cases that a real broker does not easily produce."""

import threading
from typing import Any
from uuid import uuid4

import pytest

from tests.unit.cli.fake import ID, FakeClient, make_task, run
from tq.cli import workflow_notes
from tq.client.models import Changed, TaskInfo
from tq.client.operations.groups import GroupInfo
from tq.client.operations.workflows import WorkflowInfo
from tq.errors import BrokerUnavailable, InvalidState, NotFound, PermissionDenied, TqError, Unsupported


def make_workflow(*steps: TaskInfo, running_count: int = 0) -> WorkflowInfo:
    members = {"running": running_count}
    progress = GroupInfo(steps[-1].id, "echo", "running", None, len(steps), 0, members, False, None, (), 0, None, 0)
    return WorkflowInfo(steps[-1].id, steps, (), {}, None, progress)


def make_steps(count: int) -> list[TaskInfo]:
    return [make_task(id=str(uuid4()), state="waiting") for _ in range(count)]


@pytest.mark.parametrize("command", ["cancel", "retry"])
@pytest.mark.parametrize(
    "arguments",
    [[], ["--queue", "q"], [ID, "--queue", "q"], [ID, "--tag", ""], [ID, "--limit", "1"], [ID, "--as-of", "1h"]],
)
def test_workflow_option_requires_only_ids(command: str, arguments: list[str]) -> None:
    client = FakeClient()
    assert run(client, command, "--workflow", *arguments).exit_code == 2
    assert client.requests == []


def test_workflow_option_excludes_alone() -> None:
    assert run(FakeClient(), "retry", "--workflow", ID, "--alone").exit_code == 2


@pytest.mark.parametrize("command", ["cancel", "retry"])
def test_older_cluster_is_reported(command: str) -> None:
    result = run(FakeClient(workflow=Unsupported("too old")), command, "--workflow", ID)
    assert result.exit_code == 1
    assert "too old" in result.stderr


def test_wait_fails_if_a_task_keeps_running() -> None:
    client = FakeClient(workflow=make_workflow(make_task(), running_count=1), cancel_workflow="cancelled")
    pauses: list[float] = []
    arguments = ["cancel", "--workflow", ID, "--wait", "2s", "--grace", "5s"]
    assert run(client, *arguments, pause=pauses.append, now=lambda: sum(pauses)).exit_code == 1
    assert sum(pauses) == pytest.approx(2, abs=0.3)
    assert ("cancel_workflow", (ID,), {"grace": 5.0}) in client.requests


@pytest.mark.parametrize("error", [Unsupported, PermissionDenied, InvalidState, NotFound, BrokerUnavailable])
def test_failed_lookup_omits_the_note(error: type[TqError]) -> None:
    result = run(FakeClient(workflow=error("no")), "cancel", ID)
    assert (result.exit_code, result.stdout, result.stderr) == (0, f"id\tstate\n{ID}\tcancelled\n", "")


def test_slow_lookup_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workflow_notes, "LOOKUP_TIMEOUT_S", 0)
    has_exited = threading.Event()

    def look_up(*_arguments: Any, **_options: Any) -> None:
        has_exited.wait()
        raise BrokerUnavailable("closed")

    result = run(FakeClient(workflow=look_up), "cancel", ID)
    has_exited.set()
    assert (result.exit_code, result.stderr) == (0, "")


def test_note_is_limited_for_many_ids_and_steps() -> None:
    ids = [str(uuid4()) for _ in range(500)]
    workflow = make_workflow(*make_steps(1_000), make_task(state="cancelled"))
    client = FakeClient(workflow=workflow, cancel_many=[Changed(id, "cancelled") for id in ids])
    assert 5 < len(run(client, "cancel", *ids).stderr.splitlines()) < 10
    assert len(client.requests) < 30


def test_steps_that_are_about_to_be_skipped_are_not_listed() -> None:
    workflow = make_workflow(make_task(state="cancelled"), *make_steps(2))
    assert run(FakeClient(workflow=workflow), "cancel", ID).stderr == ""


def test_command_is_omitted_if_the_last_step_is_shared() -> None:
    (earlier,) = make_steps(1)

    def look_up(_id: str, *, enclosing: bool = False) -> WorkflowInfo:
        if not enclosing:
            raise InvalidState("several workflows end in this step")
        return make_workflow(earlier, make_task(state="cancelled"))

    note = run(FakeClient(workflow=look_up), "cancel", ID).stderr
    assert earlier.id in note
    assert "--workflow" not in note
