"""Tests that errors use the option names and values that the user typed."""

import pytest

from tests.unit.cli.fake import ID, FakeClient, run
from tq.cli.numbers import make_integer_parser
from tq.errors import InvalidRequest

REFUSED = InvalidRequest.of


@pytest.mark.parametrize(
    ("args", "error", "expected"),
    [
        (
            ["submit", "-t", "a", "--id", "xyz"],
            REFUSED("id", "xyz", "must be a UUID: a string, 16 bytes or a uuid.UUID", type="uuid"),
            "--id 'xyz': must be a UUID, such as the output of `uuidgen`",
        ),
        (
            ["submit", "-t", "a", "--attempt-timeout", "0"],
            REFUSED("timeout", 0.0, "must be more"),
            "--attempt-timeout '0': must be more",
        ),
        (
            ["submit", "-t", "a", "--tag", ""],
            REFUSED("tags", "", "text of 1 to 128 characters"),
            "--tag '': text of 1 to 128 characters",
        ),
    ],
)
def test_rejected_field_is_named_as_its_option(args: list[str], error: InvalidRequest, expected: str) -> None:
    result = run(FakeClient(submit=error), *args)
    assert (result.exit_code, result.stderr.splitlines()[-1]) == (2, f"tq: invalid {expected}")


def test_field_without_an_option_keeps_its_name() -> None:
    result = run(FakeClient(submit=REFUSED("spec", 1, "must be less")), "submit", "-t", "a")
    assert (result.exit_code, result.stderr.splitlines()[-1]) == (1, "tq: spec is 1: must be less")


@pytest.mark.parametrize("option", ["--state", "--type", "--queue", "--tag", "--id", "--worker", "--error", "--since"])
@pytest.mark.parametrize("action", ["cancel", "retry", "purge"])
def test_empty_filter_value_is_rejected(action: str, option: str) -> None:
    """An unset variable in ``--state "$STATE"`` would otherwise select the whole queue."""
    client = FakeClient()
    result = run(client, action, "--queue", "mail", option, " ", "--yes")
    assert result.exit_code == 2
    assert option in result.stderr
    assert client.requests == []


def test_names_are_stripped_of_white_space() -> None:
    client = FakeClient()
    assert run(client, "submit", "-t", " echo\n", "-q", "mail\xa0", "--tag", " a b ").exit_code == 0
    _method, args, fields = next(call for call in client.requests if call[0] == "submit")
    assert (args[0], fields["queue"], fields["tags"]) == ("echo", "mail", ["a b"])


def test_millisecond_limits_are_shown_as_durations() -> None:
    error = REFUSED("timeout_ms", 0, "any wording", range=[1, 86_400_000])
    result = run(FakeClient(set_queue=error), "queues", "set", "mail", "--attempt-timeout", "0")
    assert result.stderr == "tq: invalid --attempt-timeout '0': must be between 1ms and 1d\n"


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["list", "--limit", "many"], "'many' must be an integer of at least 1"),
        (["list", "--limit", "0"], "'0' must be an integer of at least 1"),
        (["worker", "m", "--concurrency", "1.5"], "'1.5' must be an integer from 1 to 1,000"),
        (["submit", "-t", "a", "--delay", "5", "--not-before", "5m"], "--delay and --not-before"),
        (["list", "--brokers", "http://b:1"], "unsupported scheme http://"),
        (["cancel", ""], "'' is not a task ID"),
        (["list", "-o", "csv"], "'csv' is not an output format"),
    ],
)
def test_usage_error_names_the_problem(args: list[str], expected: str) -> None:
    client = FakeClient()
    result = run(client, *args)
    assert result.exit_code == 2
    assert expected in " ".join(result.stderr.split())
    assert client.requests == []


@pytest.mark.parametrize(
    ("typed", "number"), [("5", 5), (" 1,000 ", 1_000), ("10_000", 10_000), ("1 000 000", 1_000_000)]
)
def test_integers_may_have_thousands_separators(typed: str, number: int) -> None:
    assert make_integer_parser()(typed) == number


def test_one_argument_may_contain_several_ids() -> None:
    client = FakeClient()
    assert run(client, "cancel", f'"{ID}", {ID.upper()};').exit_code == 0
    assert client.requests[0][1] == ([ID, ID.upper()],)


def test_addresses_accept_several_separators() -> None:
    client = FakeClient()
    assert run(client, "list", "--brokers", " a:1; b:2 c:3,\n").exit_code == 0
    assert client.connection is not None
    assert client.connection[0] == "a:1,b:2,c:3"


LONG = "a" * 300


@pytest.mark.parametrize(
    "args",
    [
        ["config", "init", LONG],
        ["config", "check", "--config", f"~{LONG}"],
        ["worker", f"{LONG}.py"],
        ["dev", f"{LONG}/"],
        ["submit", "-t", "a", "--payload", f"@{LONG}"],
        ["worker", ""],
    ],
)
def test_overlong_file_name_is_reported_without_a_traceback(args: list[str]) -> None:
    """Checking whether such a path exists raises an error, as it does in an unreadable directory."""
    result = run(FakeClient(), *args)
    assert result.exit_code in (1, 2)
    assert result.stderr.startswith(("tq: ", "Usage: "))


@pytest.mark.parametrize("command", ["worker", "dev"])
@pytest.mark.parametrize("module", ["myapp", "shop.tasks:app", "src/manage.py"])
def test_module_after_outbox_is_explained(command: str, module: str) -> None:
    result = run(FakeClient(), command, "--outbox", module)
    assert result.exit_code == 2
    assert f"`{module} --outbox`" in result.stderr
