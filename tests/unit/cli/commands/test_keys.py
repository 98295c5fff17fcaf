"""Tests for ``tq keys`` and ``tq audit``, against an in-memory broker."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.unit.cli.fake import run
from tq.auth import api_keys, passwords
from tq.testing import memory_broker


class UnclosableClient:
    """A client wrapper that commands cannot close."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    def __enter__(self) -> UnclosableClient:
        return self

    def __exit__(self, *_raised: object) -> None:
        pass


@pytest.fixture
def client() -> Iterator[Any]:
    with memory_broker() as broker:
        yield UnclosableClient(broker.client)


def test_create_writes_the_key_file_and_is_repeatable(client: Any, tmp_path: Path) -> None:
    file = tmp_path / "ci.key"
    typed = [
        "keys",
        "create",
        "--name",
        "ci",
        "--role",
        "app",
        "--queue",
        "mail.*",
        "--expires",
        "90d",
        "--rate",
        "500/s",
        "--key-file",
    ]
    first = run(client, *typed, str(file))
    assert first.exit_code == 0
    assert file.stat().st_mode & 0o777 == 0o600
    (key,) = api_keys.parse_file(file.read_text())
    assert key.text not in first.output
    before = client.list_keys()
    assert run(client, *typed, str(file)).exit_code == 0
    assert client.list_keys() == before
    assert file.read_text().strip() == key.text
    other = run(client, *typed, str(file), "--role", "viewer")
    assert (other.exit_code, "different permissions" in other.stderr) == (1, True)


def test_stdout_contains_only_the_new_key(client: Any) -> None:
    created = run(client, "keys", "create", "--name", "ci")
    assert api_keys.parse(created.stdout).text == created.stdout.strip()
    assert "it cannot be shown again" in created.stderr
    document = json.loads(run(client, "keys", "create", "--name", "w", "--role", "worker", "-o", "json").stdout)
    assert (document["role"], document["key"][:3]) == ("worker", "tq_")


@pytest.mark.parametrize(
    ("first_keep", "second_keep", "is_reported"), [("1d", "2d", True), ("0", "2d", False), ("1d", "0", False)]
)
def test_rotate_reports_that_it_ends_an_earlier_secret(client, first_keep, second_keep, is_reported):
    client.create_key("ci")
    assert "no longer valid" not in run(client, "keys", "rotate", "ci", "--keep", first_keep).stderr
    assert ("no longer valid" in run(client, "keys", "rotate", "ci", "--keep", second_keep).stderr) is is_reported


def test_rotate_stores_the_new_key_in_the_file(client: Any, tmp_path: Path) -> None:
    file = tmp_path / "ci.key"
    run(client, "keys", "create", "--name", "ci", "--key-file", str(file))
    old = api_keys.parse(file.read_text())
    assert run(client, "keys", "rotate", "ci", "--key-file", str(file)).exit_code == 0
    new = api_keys.parse(file.read_text())
    assert (new.id, new.text == old.text) == (old.id, False)
    assert client.list_keys()[0].old_secret_until is not None
    # Simulate a rotation that was interrupted after writing the new secret but before registering it.
    third = api_keys.new(_Random(), old.id)
    file.write_text(f"{new.text}\n{third.text}\n")
    assert run(client, "keys", "rotate", "ci", "--key-file", str(file)).exit_code == 0
    assert file.read_text() == f"{third.text}\n"
    client.revoke_key("ci")
    for name, word in (("ci", "no API key"), (old.id, "revoked")):
        assert word in run(client, "keys", "rotate", name, "--key-file", str(file)).stderr
    client.create_key("other")
    assert run(client, "keys", "rotate", "other", "--key-file", str(file)).exit_code == 1
    assert file.read_text() == f"{third.text}\n"


class _Random:
    def bytes(self, count: int) -> bytes:
        return bytes(range(count))

    def below(self, bound: int) -> int:
        return bound // 3


def test_list_revoke_and_audit(client: Any) -> None:
    assert "tq keys create" in run(client, "keys", terminal=True).stderr
    client.create_key("ci", queues=["mail.*"])
    client.create_key("w", "worker")
    header, *lines = run(client, "keys").stdout.splitlines()
    rows = [dict(zip(header.split("\t"), line.split("\t"), strict=True)) for line in lines]
    assert {(row["name"], row["role"], row["queues"]) for row in rows} == {("ci", "app", "mail.*"), ("w", "worker", "")}
    assert run(client, "keys", "revoke", "ci").stderr.endswith("Confirm with --yes.\n"), "there is no --dry-run"
    assert run(client, "keys", "revoke", "ci", "--yes").stdout.startswith("revoked API key ci (")
    assert [row["name"] for row in json.loads(run(client, "keys", "-o", "json").stdout)] == ["w"]
    everything = json.loads(run(client, "keys", "--all", "-o", "json").stdout)
    assert {row["name"]: row["ended"] for row in everything} == {"ci": "revoked", "w": None}
    assert run(client, "keys", "revoke", "nobody", "--yes").exit_code == 1
    shown = run(client, "audit", "--what", "key.revoke").stdout.splitlines()
    assert [line.split("\t")[4] for line in shown] == ["outcome", "NOT_FOUND", ""]
    assert "no audit log entries" in run(client, "audit", "--by", "ben", terminal=True).stderr


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        (["--role", "boss"], "one of: app"),
        (["--rate", "500/m"], "500/s"),
        (["--expires", "soon"], "--expires"),
        (["--queue", "a*b"], "only at the end"),
    ],
)
def test_invalid_options_are_reported_as_typed(client: Any, typed: list[str], expected: str) -> None:
    result = run(client, "keys", "create", "--name", "ci", *typed)
    assert result.exit_code in (1, 2)
    assert expected in result.stderr


def test_new_generates_a_key_offline(tmp_path: Path) -> None:
    file = tmp_path / "admin.key"
    created = run(None, "keys", "new", str(file))  # type: ignore[arg-type]
    assert (created.exit_code, file.stat().st_mode & 0o777) == (0, 0o600)
    text = file.read_text()
    assert api_keys.parse(text).text not in created.output
    assert run(None, "keys", "new", str(file)).exit_code == 1  # type: ignore[arg-type]
    assert file.read_text() == text


def test_user_chosen_secret_is_registered_unchanged(
    client: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(passwords, "ROUNDS", 4)
    file = tmp_path / "ana.key"
    file.write_text("ana:correct horse\n")
    assert run(client, "keys", "create", "--name", "ana", "--key-file", str(file)).exit_code == 0
    assert file.read_text() == "ana:correct horse\n"
    assert [key.name for key in client.list_keys()] == ["ana"]
    assert run(client, "keys", "create", "--name", "ben", "--key-file", str(file)).exit_code == 1


def test_comma_in_a_queue_pattern_gets_a_warning(client: Any) -> None:
    result = run(client, "keys", "create", "--name", "ci", "--queue", "default,mail.*", "--queue", "other")
    assert list(client.list_keys()[-1].queues) == ["default,mail.*", "other"]
    assert "--queue default --queue 'mail.*'" in result.stderr
    assert "--queue" not in run(client, "keys", "create", "--name", "plain", "--queue", "mail").stderr


def test_commas_combine_roles_but_a_repeated_option_overrides(client: Any) -> None:
    result = run(client, "keys", "create", "--name", "ci", "--role", "admin", "--role", "worker,scheduler")
    assert set(client.list_keys()[-1].permissions) == {"submit", "read", "work", "schedule"}
    assert "--role" in result.stderr
    assert run(client, "keys", "create", "--name", "other", "--role", "worker,fly").exit_code == 2
