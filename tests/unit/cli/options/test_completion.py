"""Tests for shell completion and for warnings about unknown queues."""

from typing import Any

import pytest
from typer.testing import CliRunner

from tests.unit.cli.fake import APP, FakeClient, make_task, run
from tq.cli.base import CliEnv
from tq.cli.options import completion
from tq.client.models import Page, QueueInfo, WorkerInfo
from tq.errors import BrokerUnavailable, ConfigError


def worker(name: str, types: tuple[str, ...], queues: tuple[str, ...]) -> WorkerInfo:
    return WorkerInfo(name, name, types, queues, 0, None, None, False, {}, {})


RESPONSES: dict[str, Any] = {
    "queues": [QueueInfo("email"), QueueInfo("images"), QueueInfo("e mail")],
    "workers": [worker("w1", ("echo", "encode"), ("email", "evening")), worker("w2", ("report",), ("default",))],
    "list": Page([make_task(type="echo"), make_task(type="erase")], None),
}


def complete_line(typed: str, client: FakeClient) -> list[str]:
    """Return the completions that bash would get for a command line."""

    def connect(brokers: str | None, timeout: float) -> FakeClient:
        client.connection = (brokers, timeout)
        return client

    environ = {"_TQ_COMPLETE": "complete_bash", "COMP_WORDS": typed, "COMP_CWORD": str(len(typed.split(" ")) - 1)}
    result = CliRunner().invoke(APP, [], env=environ, obj=CliEnv(client_factory=connect), catch_exceptions=False)
    assert result.stderr == ""
    return result.stdout.split()


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("tq list --queue ", "default email evening images"),
        ("tq list --queue e", "email evening"),
        ("tq list --queue x", ""),
        ("tq purge -q im", "images"),
        ("tq events --queue im", "images"),
        ("tq submit --queue im", "images"),
        ("tq submit --type e", "echo encode erase"),
        ("tq list --type r", "report"),
        ("tq retry --worker w", "w1 w2"),
        ("tq queues pause e", "email evening"),
        ("tq queues resume i", "images"),
        ("tq queues set i", "images"),
        ("tq worker m:app --queues email,i", "email,images"),
        ("tq worker m:app --queues email,e", "email,evening"),
        ("tq cluster transfer ", "n1"),
        ("tq broker --log-level w", "warning"),
        ("tq list --output ", "table json yaml"),
        ("tq worker m --log-format j", "json"),
        ("tq broker --config n1", ""),
        ("tq config show --config n1", ""),
    ],
)
def test_names_are_completed(typed: str, expected: str) -> None:
    assert complete_line(typed, FakeClient(**RESPONSES)) == expected.split()


def test_completion_uses_the_typed_brokers_with_a_short_timeout() -> None:
    client = FakeClient(**RESPONSES)
    assert complete_line("tq list --brokers 127.0.0.1:7 --queue im", client) == ["images"]
    assert client.connection == ("127.0.0.1:7", completion.COMPLETION_TIMEOUT_S)
    assert completion.COMPLETION_TIMEOUT_S <= 0.5  # two requests


@pytest.mark.parametrize("error", [BrokerUnavailable("none answers"), ConfigError("no address")])
def test_completion_is_silent_without_a_broker(error: Exception) -> None:
    assert complete_line("tq queues pause e", FakeClient(queues=error)) == []


@pytest.mark.parametrize(
    ("queue", "expected"),
    [
        ("email", ""),
        ("evening", ""),
        ("default", ""),
        ("emial", "queue 'emial' has no tasks, settings or workers. Did you mean 'email'?"),
        ("nights", "queue 'nights' has no tasks, settings or workers"),
    ],
)
def test_unknown_queue_gets_a_warning(queue: str, expected: str) -> None:
    assert completion.describe_unknown_queue(FakeClient(**RESPONSES), queue) == expected


def test_default_queue_never_gets_a_warning() -> None:
    assert completion.describe_unknown_queue(FakeClient(queues=[], workers=[]), "default") == ""


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["queues", "pause", "emial"], "paused it anyway"),
        (["queues", "set", "emial", "--max-length", "5"], "saved the settings anyway"),
        (["queues", "resume", "emial"], "nothing was changed"),
    ],
)
def test_command_for_an_unknown_queue_warns_and_proceeds(args: list[str], expected: str) -> None:
    result = run(FakeClient(**RESPONSES), *args)
    assert result.exit_code == 0
    assert result.stderr == f"queue 'emial' has no tasks, settings or workers ({expected}). Did you mean 'email'?\n"
    args[2] = "email"
    assert run(FakeClient(**RESPONSES), *args).stderr == ""


@pytest.mark.parametrize(
    "args",
    [["list"], ["list", "-o", "json"], ["retry", "--yes"], ["purge", "--yes", "-o", "json"], ["purge", "--dry-run"]],
)
def test_filter_without_matches_warns_about_an_unknown_queue(args: list[str]) -> None:
    from tests.unit.cli.fake import ID
    from tq.client.models import DryRun, Job

    none = Job(ID, "retry", 0, 0, True)
    nothing = {
        **RESPONSES,
        "list": Page([], None),
        "retry_where": none,
        "purge_where": none,
        "dry_run": DryRun("purge", 0, False, ()),
    }
    text = "queue 'emial' has no tasks, settings or workers. Did you mean 'email'?\n"
    assert run(FakeClient(**nothing), *args, "--queue", "emial").stderr.endswith(text)
    assert text not in run(FakeClient(**nothing), *args, "--queue", "email").stderr
