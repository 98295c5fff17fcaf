"""Tests for ``tq queues``."""

import json
from typing import Any

import attrs
import pytest

from tests.unit.cli.commands.sample_queues import QUEUES, lines, table
from tests.unit.cli.fake import FakeClient, run
from tq.client.models import QueueInfo, QueuePause, QueueSettings
from tq.client.specs import Retry

SET = QueueInfo(
    "mail",
    pending={"normal": 2},
    settings=QueueSettings(
        paused=QueuePause("ann", 1.0, "provider down"),
        max_length=10_000,
        timeout=30.0,
        finished_keep=7_200.0,
        retry=Retry(max_attempts=8),
    ),
)


# ---- queues --------------------------------------------------------------------------------------------


def test_queues_are_listed_with_their_settings() -> None:
    (row,) = table(run(FakeClient(queues=[SET]), "queues").stdout)
    assert (
        row["name"],
        row["pending_total"],
        row["paused"],
        row["max_length"],
        row["timeout"],
        row["finished_keep"],
        row["retry"],
    ) == ("mail", "2", "by ann: provider down", "10000", "30s", "2h", "8 attempts, 5s x2 up to 1h")
    shown = json.loads(run(FakeClient(queues=[SET]), "queues", "-o", "json").stdout)
    settings = shown[0]["settings"]
    assert (settings["paused"]["by"], settings["timeout"], shown[0]["pending_total"]) == ("ann", 30.0, 2)


def test_terminal_shows_blocked_tasks_next_to_pending_ones() -> None:
    result = run(FakeClient(queues=[attrs.evolve(SET, blocked=1)]), "queues", terminal=True)
    assert [line.split()[:3] for line in lines(result.stdout)[:2]] == [
        ["name", "pending", "blocked"],
        ["mail", "2", "1"],
    ]


def test_narrow_terminal_hides_columns() -> None:
    result = run(FakeClient(queues=[SET, QUEUES[1]]), "queues", terminal=True, size=(58, 24))
    assert lines(result.stdout) == [
        "name    pending  running  scheduled  dead  paused",
        "mail          2        0          0     0  by ann: provid…",
        "images       80        0          4     0",
    ]
    assert "hidden columns: max length" in result.stderr


def test_pause_and_resume() -> None:
    client = FakeClient()
    done = run(client, "queues", "pause", "mail", "--reason", "provider is down")
    assert run(client, "queues", "resume", "mail").stdout == "queue mail was not paused\n"
    client.responses["queues"] = [SET]
    assert "`tq queues resume mail`" in done.stdout
    assert run(client, "queues", "resume", "mail").stdout == "resumed queue mail\n"
    assert [requests for requests in client.requests if requests[0] != "queues"] == [
        ("pause", ("mail",), {"reason": "provider is down"}),
        ("resume", ("mail",), {}),
        ("resume", ("mail",), {}),
    ]
    assert json.loads(run(client, "queues", "pause", "mail", "-o", "json").stdout)["paused"]["by"] == "ann@here"
    assert run(client, "queues", "set", "mail", "--max-length", "10000").stdout == "mail: max length 10000\n"


@pytest.mark.parametrize(
    ("args", "settings"),
    [
        (["--max-length", "10000"], {"max_length": 10_000}),
        (["--max-length", "default"], {"max_length": None}),
        (["--max-attempts", "8"], {"retry": Retry(max_attempts=8)}),
        (["--max-attempts", "default"], {"retry": None}),
        (["--attempt-timeout", "30s", "--expires-in", "1h"], {"timeout": 30.0, "expires_in": 3_600.0}),
        (["--result-ttl", "2d", "--keep-finished", "7d"], {"result_ttl": 172_800.0, "finished_keep": 604_800.0}),
        (["--keep-dead", "default"], {"dead_keep": None}),
    ],
)
def test_set_passes_settings_to_the_client(args: list[str], settings: dict[str, Any]) -> None:
    client = FakeClient()
    assert run(client, "queues", "set", "mail", *args).exit_code == 0
    assert client.requests[1:] == [("set_queue", ("mail",), settings)]


@pytest.mark.parametrize(
    "args",
    [
        ["set", "mail"],
        ["set", "mail", "--max-length", "many"],
        ["set", "mail", "--keep-dead", "x"],
        ["pause"],
        ["mail"],
    ],
)
def test_invalid_usage_exits_with_2(args: list[str]) -> None:
    client = FakeClient()
    assert run(client, "queues", *args).exit_code == 2
    assert client.requests == []


def test_no_queues_prints_a_message() -> None:
    for command in ("queues", "queue-depth"):
        result = run(FakeClient(queues=[]), command, terminal=True)
        assert (result.stdout, "no queues" in result.stderr) == ("", True)
        assert run(FakeClient(queues=[]), command, "-o", "json").stdout == "[]\n"


def test_list_subcommand_is_the_default() -> None:
    assert run(FakeClient(queues=[SET]), "queues", "list").stdout == run(FakeClient(queues=[SET]), "queues").stdout


def test_option_before_the_subcommand_is_rejected() -> None:
    """Ignoring it would make ``tq queues --brokers PROD pause mail`` pause the queue on the default broker."""
    client = FakeClient()
    result = run(client, "queues", "--brokers", "prod:7379", "pause", "mail")
    assert (result.exit_code, client.requests) == (2, [])
    assert "after the subcommand 'pause'" in result.stderr


def test_max_length_of_zero_warns() -> None:
    """In some other programs, 0 means unlimited."""
    result = run(FakeClient(), "queues", "set", "mail", "--max-length", "0")
    assert (result.exit_code, "--max-length default" in result.stderr) == (0, True)
