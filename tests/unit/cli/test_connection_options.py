"""What is typed of how to reach the brokers comes to the client, and to nobody else."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from tests.tools.docs.cli_reference import commands
from tests.unit.cli.fake import APP, FakeClient
from tq.auth import api_keys
from tq.cli.base import CliEnv, get_exit_code
from tq.errors import InvalidRequest
from tq.sim.random import SeededRandom

KEY = api_keys.new(SeededRandom(1)).text


def stats(*options: str) -> tuple[Result, list[tuple[Any, ...]]]:
    asked: list[tuple[Any, ...]] = []

    def connect(brokers: str | None, timeout: float, **access: Any) -> FakeClient:
        asked.append((brokers, access))
        return FakeClient()

    return CliRunner().invoke(
        APP, ["stats", *options], obj=CliEnv(client_factory=connect), catch_exceptions=False
    ), asked


def test_nothing_is_said_where_nothing_is_typed() -> None:
    assert stats("--brokers", "a:1")[1] == [("a:1", {})]


def test_files_of_a_key_and_of_the_signer(tmp_path: Path) -> None:
    key, ca = tmp_path / "key", tmp_path / "ca.pem"
    result, asked = stats("--brokers", "tqs://a:1, b:2", "--api-key-file", str(key), "--ca-file", str(ca))
    assert asked == [("tqs://a:1,b:2", {"api_key": key, "ca_file": ca})]
    assert not result.stderr


def test_a_key_on_the_command_line_is_seen_by_others() -> None:
    result, asked = stats("--brokers", "a:1", "--api-key", KEY)
    assert asked == [("a:1", {"api_key": KEY})]
    assert "--api-key-file" in result.stderr
    assert KEY not in result.output


def test_a_key_may_go_in_plain_text_if_that_is_said() -> None:
    assert stats("--brokers", "a:1", "--insecure")[1] == [("a:1", {"insecure": True})]


def test_a_key_is_in_no_repr() -> None:
    world = CliEnv(client_factory=lambda *_, **__: FakeClient())
    CliRunner().invoke(APP, ["stats", "--api-key", KEY], obj=world)
    assert world.access["api_key"] == KEY
    assert KEY not in repr(world)


def test_a_slip_in_it_is_one_of_usage() -> None:
    with pytest.raises(InvalidRequest) as wrong:
        api_keys.parse("x")
    assert get_exit_code(wrong.value) == 2


def test_each_command_that_asks_a_broker_takes_a_key_and_a_ca() -> None:
    """A command that lists, such as ``tq keys``, too."""
    asking = {name: {opt for param in command.params for opt in param.opts} for name, command in commands()}
    asking = {name: options for name, options in asking.items() if "--brokers" in options}
    assert {"keys", "list", "cron list"} <= set(asking)
    assert [
        name for name, options in asking.items() if not {"--api-key-file", "--ca-file", "--insecure"} <= options
    ] == []
