"""Tests that connection options reach the client, and that API keys are not exposed."""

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
    requests: list[tuple[Any, ...]] = []

    def connect(brokers: str | None, timeout: float, **access: Any) -> FakeClient:
        requests.append((brokers, access))
        return FakeClient()

    return CliRunner().invoke(
        APP, ["stats", *options], obj=CliEnv(client_factory=connect), catch_exceptions=False
    ), requests


def test_no_access_options_are_passed_by_default() -> None:
    assert stats("--brokers", "a:1")[1] == [("a:1", {})]


def test_key_and_ca_files_are_passed_to_the_client(tmp_path: Path) -> None:
    key, ca = tmp_path / "key", tmp_path / "ca.pem"
    result, requests = stats("--brokers", "tqs://a:1, b:2", "--api-key-file", str(key), "--ca-file", str(ca))
    assert requests == [("tqs://a:1,b:2", {"api_key": key, "ca_file": ca})]
    assert not result.stderr


def test_key_on_the_command_line_warns() -> None:
    result, requests = stats("--brokers", "a:1", "--api-key", KEY)
    assert requests == [("a:1", {"api_key": KEY})]
    assert "--api-key-file" in result.stderr
    assert KEY not in result.output


def test_insecure_option_is_passed_to_the_client() -> None:
    assert stats("--brokers", "a:1", "--insecure")[1] == [("a:1", {"insecure": True})]


def test_key_is_not_in_the_repr() -> None:
    env = CliEnv(client_factory=lambda *_, **__: FakeClient())
    CliRunner().invoke(APP, ["stats", "--api-key", KEY], obj=env)
    assert env.access["api_key"] == KEY
    assert KEY not in repr(env)


def test_malformed_key_is_a_usage_error() -> None:
    with pytest.raises(InvalidRequest) as wrong:
        api_keys.parse("x")
    assert get_exit_code(wrong.value) == 2


def test_every_connecting_command_has_access_options() -> None:
    """This includes command groups that list their items, such as ``tq keys``."""
    options_by_command = {name: {opt for param in command.params for opt in param.opts} for name, command in commands()}
    options_by_command = {name: options for name, options in options_by_command.items() if "--brokers" in options}
    assert {"keys", "list", "cron list"} <= set(options_by_command)
    assert [
        name
        for name, options in options_by_command.items()
        if not {"--api-key-file", "--ca-file", "--insecure"} <= options
    ] == ["restore", "compact"]  # Their option only names an embedded queue's directory.
