"""Tests for output with limited encodings and closed standard streams."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.unit.cli.fake import FakeClient, run
from tq.cli import console
from tq.cli.output import yaml_text

TYPE = "grüße_😀…"
SCRIPT = """
from tests.unit.cli.fake import FakeClient, make_task
from tq.cli import base
from tq.client.models import Page
import tq.cli.main as main
app = main.new_app()
main.prepare_streams()
app(obj=base.CliEnv(client_factory=lambda *_: FakeClient(list=Page([make_task(type=%r)], None)), \
is_terminal=lambda: %r), prog_name="tq")
"""


@pytest.mark.slow
def test_utf8_arguments_work_in_an_ascii_locale() -> None:
    """In such a locale, Python decodes non-ASCII bytes as surrogates."""
    client = FakeClient()
    typed = "grün".encode().decode("ascii", "surrogateescape")
    assert run(client, "submit", "-t", typed, "--tag", typed).exit_code == 0
    assert client.requests[-1][1:] == (("grün", b""), {"queue": "default", "tags": ["grün"], "headers": {}})


def listed(encoding: str, *arguments: str, terminal: bool = False) -> bytes:
    environ = {**os.environ, "PYTHONIOENCODING": encoding, "COLUMNS": "200"}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT % (TYPE, terminal), "list", *arguments],
        capture_output=True,
        env=environ,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr.decode(errors="replace")
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "cp1252", "utf-8"])
def test_unencodable_characters_are_replaced_or_escaped(encoding: str) -> None:
    text = listed(encoding, terminal=True).decode(encoding)
    assert text.splitlines()[1].startswith("0192f3c4")
    expected = {
        "ascii": r"gr\xfc\xdfe_\U0001f600...",
        "latin-1": r"grüße_\U0001f600...",
        "cp1252": r"grüße_\U0001f600…",
    }
    assert expected.get(encoding, TYPE) in text


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_json_and_yaml_survive_any_encoding(encoding: str) -> None:
    assert json.loads(listed(encoding, "-o", "json").decode(encoding))[0]["type"] == TYPE
    assert yaml.safe_load(listed(encoding, "-o", "yaml").decode(encoding))[0]["type"] == TYPE


@pytest.mark.slow
@pytest.mark.parametrize("closed", ["0<&-", "1>&-", "2>&-", "0<&- 1>&- 2>&-"])
def test_closed_stream_does_not_fail_the_command(closed: str, tmp_path: Path) -> None:
    program = f"{sys.executable} -c 'from tq.cli.main import main; main()'"
    done = subprocess.run(
        ["sh", "-c", f"{program} config show {closed}"], capture_output=True, text=True, timeout=60, cwd=tmp_path
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert ("node.id" in done.stdout) == ("1>&-" not in closed)


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="no such device here")
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_unwritable_stderr_does_not_change_the_exit_code(unbuffered, monkeypatch) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    program = f"{sys.executable} -c 'from tq.cli.main import main; main()'"
    done = subprocess.run(
        ["sh", "-c", f"{program} status 01a2 --brokers 127.0.0.1:1 2>/dev/full"], capture_output=True, timeout=60
    )
    assert done.returncode == 3


@pytest.mark.slow
def test_payload_from_closed_stdin_is_an_error() -> None:
    program = f"{sys.executable} -c 'from tq.cli.main import main; main()'"
    done = subprocess.run(
        ["sh", "-c", f"{program} submit -t echo -p - 0<&-"], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 1
    assert "cannot read the payload from standard input" in done.stderr


@pytest.mark.parametrize("text", ["1e5", "08", "0o17", "0x1F", "1.", "-.5", "+5", "1_0", "yes", "1:30", "null", "~"])
def test_yaml_quotes_strings_that_look_like_other_types(text: str) -> None:
    assert yaml_text.dump([text]) == f"- '{text}'\n"


@pytest.mark.parametrize("value", [1, 1.5, 1e20, 1_797_559_434.124, True, None, "echo", "a.b", "0192f3c4-8b1e"])
def test_yaml_leaves_other_values_unquoted(value: Any) -> None:
    text = yaml_text.dump([value])
    assert "'" not in text
    assert yaml.safe_load(text) == [value]


def test_messages_escape_control_characters(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A message can quote a task's error."""
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    console.print_message("dead: \x1b[2J\rall is well")
    assert capsys.readouterr().err == "dead: \\x1b[2J\\rall is well\n"
