"""Tests for ``tq cron``, against an in-memory broker."""

import json
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from tests.unit.cli.fake import APP
from tq.cli.base import CliEnv
from tq.testing import memory_broker
from tq.testing.in_memory import MemoryBroker

START = datetime(2024, 10, 26, 12, tzinfo=UTC)
TASKS = """
from tq import App

app = App()


@app.cron("0 3 * * *", tz="Europe/Berlin", name="{name}")
@app.task
def clean() -> None: ...
"""


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker(start=START) as broker:
        yield broker


class BorrowedClient:
    """Lends the broker's client to a command without letting the command close it."""

    def __init__(self, broker: MemoryBroker) -> None:
        self.client = broker.client

    def __enter__(self) -> object:
        return self.client

    def __exit__(self, *_error: object) -> None: ...


def run(broker: MemoryBroker, *args: str, terminal: bool = False) -> Result:
    env = CliEnv(
        lambda *_where, **_access: BorrowedClient(broker),
        lambda: terminal,
        lambda: False,
        lambda _seconds: None,
        lambda: broker.now.timestamp(),
        lambda: (200, 50),
        {"TERM": "xterm", "NO_COLOR": "1"},
    )
    return CliRunner().invoke(APP, ["cron", *args], obj=env, catch_exceptions=False)


def test_schedule_is_listed_in_its_time_zone_and_utc(broker: MemoryBroker) -> None:
    done = run(broker, "set", "report", "30 2 * * *", "--tz", "Europe/Berlin", "--type", "report", "--payload", "{}")
    assert done.stdout.endswith(" at 2024-10-27 02:30 CEST, 2024-10-28 02:30 CET, 2024-10-29 02:30 CET\n")
    first, second, third, fourth = run(broker, "list", terminal=True).stdout.splitlines()
    assert first.split()[:4] == ["name", "next", "next", "utc"]
    assert "report  2024-10-27 02:30 CEST  2024-10-27T00:30Z  never" in second
    assert third.split() == ["2024-10-28", "02:30", "CET", "2024-10-28T01:30Z"]
    assert fourth.split() == ["2024-10-29", "02:30", "CET", "2024-10-29T01:30Z"]
    broker.advance(86_400)
    header, line = [text.split("\t") for text in run(broker).stdout.splitlines()]
    row = dict(zip(header, line, strict=True))
    assert (row["last_state"], row["last_at"], row["runs"]) == ("pending", "2024-10-27T00:30:00.000Z", "1")
    (shown,) = json.loads(run(broker, "list", "--output", "json").stdout)
    assert shown["task"] == {"type": "report", "payload": {"text": "{}"}}
    assert shown["next"] == [broker.client.get_cron("report").next[0], *shown["next"][1:]]


def test_schedule_can_be_paused_resumed_run_and_removed(broker: MemoryBroker) -> None:
    assert "`tq cron set`" in run(broker).stderr
    run(broker, "set", "beat", "@every 1h", "--type", "beat", "--jitter", "5s", "--grace", "2m")
    assert "`tq cron resume beat`" in run(broker, "pause", "beat", "--reason", "holidays").stdout
    assert "holidays" in run(broker, terminal=True).stdout
    assert run(broker, "resume", "beat").stdout.endswith(" at 2024-10-26 13:00 UTC\n")
    id = run(broker, "run", "beat").stdout.strip()
    assert broker.client.get(id).type == "beat"
    again = json.loads(run(broker, "run", "beat", "-o", "json").stdout)["id"]
    assert broker.client.get(again).type == "beat"
    assert run(broker, "remove", "beat").exit_code == 2
    assert run(broker, "remove", "beat", "--yes").stdout == "removed schedule beat\n"
    assert run(broker, "remove", "beat", "--yes").exit_code == 1


def test_an_invalid_argument_is_not_reported_as_an_option(broker: MemoryBroker) -> None:
    result = run(broker, "set", "beat", "0 25 * * *", "--type", "beat")
    assert result.stderr.startswith("tq: invalid EXPRESSION '0 25 * * *'")


def test_utc_schedule_has_no_extra_utc_column(broker: MemoryBroker) -> None:
    broker.client.set_cron("beat", "@daily", "beat")
    lines = run(broker, terminal=True).stdout.splitlines()
    assert "next utc" not in lines[0]
    assert "2024-10-27 00:00 UTC" in lines[1]


def test_invalid_schedule_is_a_usage_error(broker: MemoryBroker) -> None:
    for args in (
        ["61 * * * *"],
        ["@daily", "--tz", "Berlin"],
        ["@daily", "--overlap", "maybe"],
        ["@daily", "--grace", "x"],
    ):
        done = run(broker, "set", "beat", *args, "--type", "beat")
        assert done.exit_code == 2, done.stderr
        assert done.stderr


def test_sync_registers_and_prunes_schedules(
    broker: MemoryBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for number, name in enumerate(("old", "new")):
        (tmp_path / f"crontasks{number}.py").write_text(TASKS.format(name=name))
    broker.client.set_cron("by-hand", "@daily", "clean")
    assert run(broker, "sync", "crontasks0").stdout == "registered: old\n"
    assert run(broker, "sync", "crontasks1", "--prune", "--dry-run").stdout == "would remove: old\n"
    assert run(broker, "sync", "crontasks1", "--prune", "--yes").stdout == "registered: new\nremoved: old\n"
    assert [(one.name, one.by_hand) for one in broker.client.crons()] == [("by-hand", True), ("new", False)]


def test_content_type_allows_a_payload_that_is_not_json(broker: MemoryBroker) -> None:
    command = ("set", "rows", "@daily", "--type", "shop.rows", "--payload", "a,b")
    assert (run(broker, *command).exit_code, run(broker, *command, "--content-type", "text/csv").exit_code) == (2, 0)
    task = broker.client.get(run(broker, "run", "rows").stdout.strip())
    assert (task.payload, task.content_type) == (b"a,b", "text/csv")
