"""Tests for ``tq submit``, and for the error reporting that all commands share."""

import errno
import json
from pathlib import Path

import pytest

from tests.unit.cli.fake import FACTS, ID, NOW, RAW_ID, FakeClient, make_task, run
from tq.client.models import Explanation, Page, Submitted, WorkerInfo
from tq.client.specs import After, Retry, Unique
from tq.errors import (
    ERRORS,
    BatchRefused,
    BrokerUnavailable,
    Conflict,
    InvalidRequest,
    NotFound,
    NotLeader,
    PermissionDenied,
    QueueFull,
    Unauthenticated,
    WaitTimeout,
)

# ---- submit ----------------------------------------------------------------------------------------


def test_submit_prints_only_the_id() -> None:
    client = FakeClient()
    result = run(client, "submit", "--type", "echo", "--payload", "hello", "--brokers", "b:1", "--timeout", "5")
    assert (result.exit_code, result.stdout, result.stderr) == (0, f"{ID}\n", "")
    name, args, fields = client.requests[-1]
    assert (name, args) == ("submit", ("echo", b"hello"))
    assert fields == {"queue": "default", "tags": [], "headers": {}}
    assert client.connection == ("b:1", 5.0)


def test_overlap_sets_the_policy_of_the_unique_key() -> None:
    client = FakeClient()
    assert run(client, "submit", "-t", "echo", "--unique", "k", "--overlap", "cancel").exit_code == 0
    assert client.requests[-1][2]["unique"] == Unique("k", overlap="cancel")


@pytest.mark.parametrize("options", [["--overlap", "cancel"], ["--unique", "k", "--overlap", "replace"]])
def test_invalid_overlap_submits_nothing(options: list[str]) -> None:
    client = FakeClient()
    result = run(client, "submit", "-t", "echo", *options)
    assert (result.exit_code, client.requests) == (2, [])
    assert "--overlap" in result.stderr


def test_all_options_are_passed_to_the_client() -> None:
    client = FakeClient()
    result = run(
        client,
        "submit",
        "-t",
        "echo",
        "--queue",
        "mail",
        "--priority",
        "7",
        "--delay",
        "1.5",
        "--expires-in",
        "9s",
        "--attempt-timeout",
        "3",
        "--deadline",
        "1m",
        "--result-ttl",
        "2h",
        "--max-attempts",
        "2",
        "--unique",
        "u",
        "--idempotency-key",
        "k",
        "--tag",
        "a",
        "--tag",
        "b",
        "--header",
        "n=v=w",
        "--content-type",
        "text/plain",
        "--id",
        ID,
    )
    assert result.exit_code == 0
    assert client.requests[-1][2] == {
        "queue": "mail",
        "priority": 7,
        "delay": 1.5,
        "expires_in": 9.0,
        "timeout": 3.0,
        "deadline": 60.0,
        "result_ttl": 7200.0,
        "retry": Retry(max_attempts=2),
        "unique": "u",
        "idempotency_key": "k",
        "tags": ["a", "b"],
        "headers": {"n": "v=w"},
        "content_type": "text/plain",
        "id": ID,
    }


def test_after_option_sets_dependencies() -> None:
    client = FakeClient()
    assert run(client, "submit", "-t", "echo", "--after", ID, "--after", f"{ID}:failure").exit_code == 0
    assert client.requests[-1][2]["depends_on"] == [After(ID), After(ID, on="failure")]
    result = run(client, "submit", "-t", "echo", "--after", f"{ID}:end")
    assert (result.exit_code, "ID, ID:failure or ID:done" in result.stderr) == (2, True)


def test_payload_is_read_from_a_file_or_stdin(tmp_path: Path) -> None:
    file = tmp_path / "payload"
    file.write_bytes(b"\x00\xff")
    client = FakeClient()
    run(client, "submit", "-t", "echo", "-p", f"@{file}")
    run(client, "submit", "-t", "echo", "-p", "-", text="piped")
    assert [args[1] for name, args, _fields in client.requests if name == "submit"] == [b"\x00\xff", b"piped"]
    result = run(client, "submit", "-t", "echo", "-p", f"@{tmp_path}/missing")
    assert result.exit_code == 1
    assert "cannot read the payload" in result.stderr


def worker(*types: str, queues: tuple[str, ...]) -> WorkerInfo:
    return WorkerInfo(ID, "w", types, queues, 0, 1.5, 2.5, False, {}, {})


@pytest.mark.parametrize(
    ("args", "queue", "expected"),
    [
        (["photos.thumbnail"], "thumbs", "submitted to queue thumbs"),
        (["photos.thumbnail", "--queue", "thumbs"], "thumbs", ""),
        (["photos.thumbnail", "--queue", "tumbs"], "tumbs", "only serve these queues: mail, thumbs"),
        (["photos.thumbnail", "--id", ID], "default", "only serve these queues: mail, thumbs"),
        (["echo"], "default", ""),
        (["thumbnail"], "default", "the task type photos.thumbnail?"),
        (["other"], "default", "no connected worker takes other from queue default"),
    ],
)
def test_task_goes_to_a_queue_that_its_workers_serve(args: list[str], queue: str, expected: str) -> None:
    workers = [worker("photos.thumbnail", queues=("thumbs", "mail")), worker("echo", queues=("mail", "default"))]
    client = FakeClient(workers=workers)
    result = run(client, "submit", "-p", "{}", "-t", *args)
    assert (result.exit_code, result.stdout) == (0, f"{ID}\n")
    assert client.requests[-1][2]["queue"] == queue
    assert expected in result.stderr
    assert bool(expected) == bool(result.stderr)


def test_queue_of_the_newest_task_is_preferred() -> None:
    workers = [worker("photos.thumbnail", queues=("mail", "thumbs"))]
    client = FakeClient(workers=workers, list=Page([make_task(queue="thumbs")], None))
    run(client, "submit", "-p", "{}", "-t", "photos.thumbnail")
    assert client.requests[-1][2]["queue"] == "thumbs"


@pytest.mark.parametrize("error", [NotLeader("an election"), BrokerUnavailable("late", detail={"sent": True})])
def test_submit_succeeds_if_workers_cannot_be_listed(error: Exception) -> None:
    client = FakeClient(workers=error)
    assert run(client, "submit", "-t", "echo").exit_code == 0
    assert client.requests[-1][2]["queue"] == "default"


@pytest.mark.parametrize(("typed", "number"), [("high", 225), ("Normal", 150), ("LOW", 50), ("0", 0), ("255", 255)])
def test_priority_accepts_numbers_and_names(typed: str, number: int) -> None:
    client = FakeClient()
    run(client, "submit", "-t", "echo", "--priority", typed)
    assert client.requests[-1][2]["priority"] == number


def test_not_before_accepts_a_duration() -> None:
    client = FakeClient()
    run(client, "submit", "-t", "echo", "--not-before", "10m")
    assert client.requests[-1][2]["not_before"] == NOW + 600


def test_not_before_in_the_past_warns() -> None:
    result = run(FakeClient(), "submit", "-t", "echo", "--not-before", "1970-01-02T00:00:00Z")
    assert (result.exit_code, result.stderr) == (0, "--not-before is in the past, so the task can start immediately\n")


def test_pasted_id_is_stripped() -> None:
    client = FakeClient()
    run(client, "submit", "-t", "echo", "--id", f' "{ID}", ')
    assert client.requests[-1][2]["id"] == ID


def test_wait_prints_only_the_result() -> None:
    client = FakeClient()
    result = run(client, "submit", "-t", "echo", "--wait", "--wait-timeout", "9")
    assert (result.exit_code, result.stdout, result.stderr) == (0, "done", "")
    assert client.requests[2] == ("wait", (ID, 3.0), {})
    client = FakeClient()
    run(client, "submit", "-t", "echo", "--wait-timeout", "2")
    assert client.requests[2] == ("wait", (ID, 2.0), {})


def test_only_json_results_get_a_trailing_newline() -> None:
    for content_type, printed in (("application/json", "7\n"), ("application/octet-stream", "7")):
        done = make_task(state="completed", result=b"7", result_content_type=content_type)
        assert run(FakeClient(wait=done), "submit", "-t", "echo", "--wait").stdout == printed


def test_long_wait_prints_an_explanation() -> None:
    def wait(_id: str, timeout: float | None) -> object:
        if timeout == 3.0:
            raise WaitTimeout("not yet")
        return make_task(state="completed", result=b"done")

    client = FakeClient(wait=wait, explain=Explanation("pending: no worker is connected", FACTS))
    result = run(client, "submit", "-t", "echo", "--wait")
    assert (result.exit_code, result.stdout, result.stderr) == (0, "done", "pending: no worker is connected\n")
    assert client.requests[-1] == ("wait", (ID, None), {})
    run(client, "submit", "-t", "echo", "--wait-timeout", "9")
    assert client.requests[-1] == ("wait", (ID, 6.0), {})


def test_misspelled_type_gets_a_suggestion() -> None:
    facts = {**FACTS, "type": "ecoh", "has_worker": False}
    client = FakeClient(wait=WaitTimeout("not yet"), explain=Explanation("pending: no worker is connected", facts))
    result = run(client, "submit", "-t", "ecoh", "--wait-timeout", "9")
    warning, explanation = result.stderr.splitlines()[:2]
    assert "takes ecoh from queue default" in warning
    assert "echo" in warning.partition("Hint:")[2]
    assert explanation == "pending: no worker is connected"


def test_ctrl_c_before_a_response_reports_whether_repeating_is_safe() -> None:
    for args, expected in (
        ([], "Running the command again may create a duplicate. Use --id or --idempotency-key"),
        (["--id", ID], "It is safe"),
    ):
        result = run(FakeClient(submit=KeyboardInterrupt()), "submit", "-t", "echo", *args)
        assert (result.exit_code, result.stdout) == (130, "")
        assert f"may or may not have been submitted. {expected}" in result.stderr


def test_ctrl_c_while_waiting_prints_the_task_id() -> None:
    result = run(FakeClient(wait=KeyboardInterrupt()), "submit", "-t", "echo", "--wait")
    assert (result.exit_code, result.stdout) == (130, "")
    assert f"`tq status {ID} --watch`" in result.stderr


def test_waiting_for_a_dead_task_exits_with_1() -> None:
    dead = make_task(state="dead", reason="attempts", error=("ValueError", "bad address", "Traceback ..."))
    result = run(FakeClient(wait=dead), "submit", "-t", "echo", "--wait")
    assert (result.exit_code, result.stdout) == (1, "")
    assert f"task {ID} is dead (attempts): ValueError: bad address" in result.stderr
    result = run(FakeClient(wait=dead), "submit", "-t", "echo", "--wait", "--output", "json")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["state"] == "dead"


def test_duplicate_is_reported_on_stderr() -> None:
    client = FakeClient(submit=Submitted(RAW_ID, "duplicate", "running"))
    result = run(client, "submit", "-t", "echo")
    assert (result.exit_code, result.stdout) == (0, f"{ID}\n")
    assert "duplicate" in result.stderr
    assert json.loads(run(client, "submit", "-t", "echo", "-o", "json").stdout) == {
        "id": ID,
        "outcome": "duplicate",
        "state": "running",
        "error": None,
    }


# ---- errors and exit codes -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "code", "expected"),
    [
        (Conflict("the id is taken"), 1, "taken"),
        (InvalidRequest.of("priority", 999, "must be 0 to 255"), 1, "priority is 999"),
        (QueueFull("full", retry_after=2.5), 1, "Try again in 2.5 s"),
        (WaitTimeout("has not ended"), 1, "tq explain"),
        (BrokerUnavailable("cannot reach b:1", detail={"sent": False}), 3, "tq dev"),
        (BrokerUnavailable("no answer", detail={"sent": True}), 3, "no answer"),
        (BrokerUnavailable("no answer", detail={"sent": True}), 3, "`tq cluster-status`"),
        (PermissionDenied("not yours"), 4, "not yours"),
        (Unauthenticated("it needs a key"), 4, "--api-key-file FILE"),
        (InvalidRequest.of("brokers", "x:y", 'write "host:port"'), 2, "host:port"),
    ],
)
def test_errors_have_an_exit_code_and_advice(error: Exception, code: int, expected: str) -> None:
    result = run(FakeClient(submit=error), "submit", "-t", "echo", "--output", "json")
    assert result.exit_code == code
    assert result.stdout == ""
    assert expected in result.stderr
    assert "Traceback" not in result.stderr


EXIT_CODES = {"UNAVAILABLE": 3, "NOT_LEADER": 3, "UNAUTHENTICATED": 4, "PERMISSION_DENIED": 4, "CONFIG": 2}
"""Every other error exits with 1."""


@pytest.mark.parametrize("code", sorted(ERRORS))
def test_every_error_code_has_an_exit_code(code: str) -> None:
    error = ERRORS[code]("it is wrong")
    result = run(FakeClient(submit=error), "submit", "-t", "echo")
    assert (result.exit_code, result.stdout) == (EXIT_CODES.get(code, 1), "")
    assert result.stderr.startswith("tq: it is wrong")


def test_rejected_batch_lists_its_tasks() -> None:
    error = BatchRefused("the batch was refused", items=[Submitted(RAW_ID, "conflict", None)])
    assert f"{ID} conflict" in run(FakeClient(submit=error), "submit", "-t", "echo").stderr


@pytest.mark.parametrize(
    "args",
    [
        ["submit"],
        ["submit", "-t", "echo", "--output", "xml"],
        ["submit", "-t", "echo", "--header", "no-equals"],
        ["submit", "-t", "echo", "--delay", "soon"],
        ["submit", "-t", "echo", "--not-before", "tomorrow"],
        ["submit", "-t", "echo", "--priority", "highest"],
        ["submit", "-t", "echo", "--priority", "256"],
        ["submit", "-t", "echo", "--no-such-option"],
        ["submit", "-t", "echo", "stray"],
    ],
)
def test_invalid_usage_exits_with_2(args: list[str]) -> None:
    client = FakeClient()
    result = run(client, *args)
    assert result.exit_code == 2
    assert client.requests == []


def test_purged_task_is_reported_as_purged() -> None:
    client = FakeClient(get=NotFound(f"task {ID} has ended and was purged", detail={"purged": True}))
    assert "was purged" in run(client, "status", ID).stderr


def test_interrupt_exits_with_130() -> None:
    assert run(FakeClient(get=KeyboardInterrupt()), "status", ID).exit_code == 130


def test_id_goes_to_stderr_if_stdout_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the user would see only a failure and submit the task again."""

    def full(*_text: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("tq.cli.commands.submit.echo", full)
    output: list[str] = []
    monkeypatch.setattr("tq.cli.commands.submit.print_message", output.append)
    with pytest.raises(OSError, match="No space"):
        run(FakeClient(), "submit", "-t", "echo")
    assert output == [f"the task was submitted with ID {ID}"]


@pytest.mark.parametrize("option", ["--deadline", "--expires-in"])
def test_task_that_can_never_start_is_rejected(option: str) -> None:
    result = run(client := FakeClient(), "submit", "-t", "echo", "--delay", "5s", option, "1s")
    assert (result.exit_code, client.requests) == (2, [])
    assert option in result.stderr
    assert run(FakeClient(), "submit", "-t", "echo", "--delay", "5s", option, "6s").stderr == ""


def test_repeated_tags_are_deduplicated() -> None:
    client = FakeClient()
    assert run(client, "submit", "-t", "echo", "--tag", "a", "--tag", "b", "--tag", "a").exit_code == 0
    assert next(fields for method, _args, fields in client.requests if method == "submit")["tags"] == ["a", "b"]


def test_repeated_header_is_rejected() -> None:
    result = run(FakeClient(), "submit", "-t", "echo", "--header", "a=1", "--header", "a=2")
    assert result.exit_code == 2
    assert "'a' is given twice" in result.stderr


def test_result_is_escaped_only_on_a_terminal() -> None:
    done = make_task(state="completed", result=b"a\x1b[2J\xff")
    assert run(FakeClient(wait=done), "submit", "-t", "echo", "--wait", terminal=True).stdout == "a\\x1b[2J\\xff\n"
    assert run(FakeClient(wait=done), "submit", "-t", "echo", "--wait").stdout_bytes == b"a\x1b[2J\xff"
