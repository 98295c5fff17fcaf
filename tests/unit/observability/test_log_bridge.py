"""Whatever users do to ``logging``: what they say stands in the log once, with the task that says it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

BEGIN = """
import logging, logging.config, sys
import structlog
from tq.observability import log_bridge, log_setup
log = logging.getLogger("shop")  # as at the top of a module
heard = []
def hear(values):
    heard.append(values["event"])
    return values["event"] != "too much"
log_setup.configure("info", FORMAT, lambda: {"id": "t1"}, line_filter=hear)
log_bridge.install("info", hear)
"""
END = """
log.debug("whispered")
log.info("order %d", 7, extra={"of": "ana"})
log.warning("too much")
assert heard == ["order 7", "too much"], heard
"""
TO_FILE = {"class": "logging.FileHandler", "filename": "own.log"}
TO_CONSOLE = {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"}


def said(folder: Path, format_: str, setup: str, end: str = END) -> list[str]:
    """Lines on both standard streams."""
    code = f"FORMAT = {format_!r}{BEGIN}{setup}\n{end}"
    done = subprocess.run(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, cwd=folder,
        env={**os.environ, "NO_COLOR": "1"}, check=False,
    )  # fmt: skip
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
def test_it_stands_there_once_with_all_that_belongs_to_it(format_: str, setup: str, tmp_path: Path) -> None:
    (line,) = said(tmp_path, format_, setup)
    if format_ == "json":
        found = json.loads(line)
        assert found.pop("timestamp").endswith("Z")
        assert found == {"level": "info", "event": "order 7", "logger": "shop", "id": "t1", "of": "ana"}
    else:
        assert line.split()[1:] == ["[info", "]", "order", "7", "[shop]", "id=t1", "of=ana"]


def test_a_file_of_the_users_has_all_of_it(tmp_path: Path) -> None:
    said(tmp_path, "text", SETUPS["a file"])
    assert (tmp_path / "own.log").read_text() == "order 7\ntoo much\n"


def test_a_format_that_somebody_chose_stays(tmp_path: Path) -> None:
    setup = "logging.basicConfig(level='INFO', format='mine %(message)s')"
    assert said(tmp_path, "text", setup) == ["mine order 7"]
    (line,) = said(tmp_path, "json", setup)
    assert json.loads(line)["event"] == "order 7", "in a log of JSON it must be JSON"
    own = """logging.basicConfig(level='INFO', format='{"mine": "%(message)s"}')"""
    assert said(tmp_path, "json", own) == ['{"mine": "order 7"}']


def test_levels_that_users_set_count(tmp_path: Path) -> None:
    quiet = "logging.basicConfig(level='WARNING')"
    assert said(tmp_path, "text", quiet, "log.info('x')") == []
    loud = "logging.getLogger('shop').setLevel('DEBUG')"
    assert len(said(tmp_path, "text", loud, "log.debug('x')")) == 1
    by_hand = "log.disabled = True"
    assert said(tmp_path, "text", by_hand, "log.error('x')") == []


def test_a_slip_in_a_call_harms_nobody(tmp_path: Path) -> None:
    lines = said(tmp_path, "text", "", "log.info('%d', 'x'); log.info('goes on')")
    assert "--- Logging error ---" in lines
    assert "goes on" in lines[-1]
