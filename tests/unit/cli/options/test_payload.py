"""Tests for reading payloads, and for rejecting those that cannot be what the user meant."""

import os
from pathlib import Path

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq.cli.options.payload import read_payload

PYTHON = "photos.thumbnail"
OBJECT = '{"name": "grün"}'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_json_with_a_byte_order_mark_is_converted(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "payload.json"
    file.write_bytes(OBJECT.replace(" ", "\r\n").encode(encoding))
    assert read_payload(f"@{file}", PYTHON, None).decode() == OBJECT.replace(" ", "\r\n")


@pytest.mark.parametrize("data", [b"\xef\xbb\xbfa;b\r\n", b"\xff\xfe\x00\x01", b"\xff\xd8\xff"])
def test_other_files_are_sent_unchanged(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "payload").write_bytes(data)
    assert read_payload(f"@{tmp_path}/payload", "resize", None) == data
    assert read_payload(f"@{tmp_path}/payload", PYTHON, "text/csv") == data


@pytest.mark.parametrize(
    ("text", "type", "content_type", "expected"),
    [
        ("{name: x}", PYTHON, None, "is not valid JSON (Expecting property name"),
        ("{name: x}", "echo", None, "is not valid JSON"),
        ("hello", PYTHON, None, "is not valid JSON"),
        ("[1]", PYTHON, None, "not an object"),
        ("{", "echo", "application/json", "is not valid JSON"),
        ('{"n": NaN}', PYTHON, None, "cannot be parsed"),
        (f"{OBJECT}\n\n{OBJECT}\n", PYTHON, None, "one task"),
        ("{“name”: “x”}", PYTHON, None, "typographic quote"),
        ("{name: x}", PYTHON, "text/plain", ""),
        ("hello", "echo", None, ""),
        ("", PYTHON, None, ""),
        (OBJECT, PYTHON, None, ""),
        pytest.param("[" * 100_000, "echo", None, "cannot be parsed", id="deeply nested"),
    ],
)
def test_unsuitable_payload_is_rejected(text: str, type: str, content_type: str | None, expected: str) -> None:
    client = FakeClient()
    result = run(client, "submit", "-t", type, "-p", text, *(["--content-type", content_type] if content_type else []))
    assert (result.exit_code, bool(client.requests)) == ((2, False) if expected else (0, True))
    assert expected in result.stderr


@pytest.mark.parametrize("data", [b"", b"\r\n", b"\xef\xbb\xbf", OBJECT.encode("cp1252")])
def test_empty_or_undecodable_file_is_rejected(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "payload.json").write_bytes(data)
    client = FakeClient()
    assert (run(client, "submit", "-t", PYTHON, "-p", f"@{tmp_path}/payload.json").exit_code, client.requests) == (
        2,
        [],
    )


def test_file_name_without_an_at_sign_warns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "payload.json").write_text(OBJECT)
    monkeypatch.chdir(tmp_path)
    client = FakeClient()
    result = run(client, "submit", "-t", "echo", "-p", "payload.json")
    assert result.exit_code == 0
    assert client.requests[-1][1] == ("echo", b"payload.json")
    assert "--payload @payload.json" in result.stderr


def test_invalid_utf8_is_allowed_only_in_payloads() -> None:
    client = FakeClient()
    typed = os.fsdecode(b"caf\xe9")
    assert run(client, "submit", "-t", "echo", "-p", typed).exit_code == 0
    assert client.requests[-1][1] == ("echo", b"caf\xe9")
    client.requests.clear()
    for args in (
        ["list", "--type", typed],
        ["submit", "-t", "a", "--queue", typed],
        ["submit", "-t", "a", "--tag", typed],
        ["status", typed],
    ):
        result = run(client, *args)
        assert result.exit_code == 2
        assert r"'caf\xe9' is not valid UTF-8" in result.stderr
    assert client.requests == []
