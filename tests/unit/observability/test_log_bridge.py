"""Each record of ``logging`` appears in the log once, with its task's fields, however ``logging`` is configured."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

BEGIN = """
import logging, logging.config, sys
import structlog
from tq.observability import log_bridge, log_setup
log = logging.getLogger("shop")  # as at the top of a module
heard = []
def capture(values):
    heard.append(values["event"])
    return values["event"] != "too much"
log_setup.configure("info", FORMAT, lambda: {"id": "t1"}, line_filter=capture)
log_bridge.install("info", capture)
"""
END = """
log.debug("whispered")
log.info("order %d", 7, extra={"of": "ana"})
log.warning("too much")
assert heard == ["order 7", "too much"], heard
"""
TO_FILE = {"class": "logging.FileHandler", "filename": "own.log"}
TO_CONSOLE = {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"}


def run_program(directory: Path, format_: str, setup: str, end: str = END) -> list[str]:
    """Run a program with this logging setup, and return the lines of both standard streams."""
    code = f"FORMAT = {format_!r}{BEGIN}{setup}\n{end}"
    done = subprocess.run(
        [sys.executable, "-c", code],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=60,
        cwd=directory,
        env={**os.environ, "NO_COLOR": "1"},
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout.splitlines()


def configured(**config: object) -> str:
    return f"logging.config.dictConfig({ {'version': 1, **config}!r})"


SETUPS = {
    "none": "",
    "basic": "logging.basicConfig()",
    "basic to standard output": "logging.basicConfig(level='INFO', stream=sys.stdout)",
    "existing loggers are disabled": configured(disable_existing_loggers=True),
    "a file": configured(handlers={"file": TO_FILE}, root={"level": "INFO", "handlers": ["file"]}),
    "a null handler": "log.addHandler(logging.NullHandler())",
    "does not propagate": "log.propagate = False",
    "two for the console": configured(
        handlers={"one": TO_CONSOLE, "two": TO_CONSOLE},
        loggers={"shop": {"level": "INFO", "handlers": ["one"]}},
        root={"handlers": ["two"]},
    ),
    "structlog by logging": "structlog.configure(logger_factory=structlog.stdlib.LoggerFactory())",
}


@pytest.mark.parametrize(
    ("format_", "setup"),
    [*(("json", setup) for setup in SETUPS.values()), ("text", SETUPS["none"]), ("text", SETUPS["basic"])],
    ids=[*SETUPS, "none, as text", "basic, as text"],
)
def test_record_appears_once_with_its_fields(format_: str, setup: str, tmp_path: Path) -> None:
    (line,) = run_program(tmp_path, format_, setup)
    if format_ == "json":
        actual = json.loads(line)
        assert actual.pop("timestamp").endswith("Z")
        assert actual == {"level": "info", "event": "order 7", "logger": "shop", "id": "t1", "of": "ana"}
    else:
        assert line.split()[1:] == ["[info", "]", "order", "7", "[shop]", "id=t1", "of=ana"]


def test_application_log_file_gets_every_record(tmp_path: Path) -> None:
    run_program(tmp_path, "text", SETUPS["a file"])
    assert (tmp_path / "own.log").read_text() == "order 7\ntoo much\n"


def test_application_format_is_kept(tmp_path: Path) -> None:
    setup = "logging.basicConfig(level='INFO', format='mine %(message)s')"
    assert run_program(tmp_path, "text", setup) == ["mine order 7"]
    (line,) = run_program(tmp_path, "json", setup)
    assert json.loads(line)["event"] == "order 7", "in a log of JSON it must be JSON"
    own = """logging.basicConfig(level='INFO', format='{"mine": "%(message)s"}')"""
    assert run_program(tmp_path, "json", own) == ['{"mine": "order 7"}']


def test_application_levels_are_respected(tmp_path: Path) -> None:
    quiet = "logging.basicConfig(level='WARNING')"
    assert run_program(tmp_path, "text", quiet, "log.info('x')") == []
    loud = "logging.getLogger('shop').setLevel('DEBUG')"
    assert len(run_program(tmp_path, "text", loud, "log.debug('x')")) == 1
    by_hand = "log.disabled = True"
    assert run_program(tmp_path, "text", by_hand, "log.error('x')") == []


def test_invalid_log_call_does_not_raise(tmp_path: Path) -> None:
    lines = run_program(tmp_path, "text", "", "log.info('%d', 'x'); log.info('goes on')")
    assert "--- Logging error ---" in lines
    assert "goes on" in lines[-1]
