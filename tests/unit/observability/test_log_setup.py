"""The log as another process reads it from standard error."""

import errno
import json
import os
import re
import subprocess
import sys
from datetime import datetime

import pytest
import structlog

from tq.errors import ConfigError
from tq.observability import log_setup
from tq.observability.log_format import TextRenderer

SECRET = "payload-of-a-customer"


def logged(level: str, format_: str, code: str) -> str:
    """Run ``code`` in a process with configured logging, and return its standard error."""
    program = (
        f"import structlog; from tq.observability import log_setup; log_setup.configure({level!r}, {format_!r})\n{code}"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, env={**os.environ, "NO_COLOR": "1"}
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout == ""
    return done.stderr


FAILS = f"""
log = structlog.get_logger("tq.test")
def handler():
    secret = {SECRET!r}
    raise ValueError("no such mailbox")
try:
    handler()
except ValueError:
    log.exception("handler raised", task="t1")
"""


def test_json_log_has_one_object_per_line() -> None:
    code = (
        'log = structlog.get_logger().bind(node="n1"); log.info("serves", index=7, raw=b"x"); '
        'log.warning("two\\nlines")'
    )
    first, second = map(json.loads, logged("info", "json", code).splitlines())
    assert (first["event"], first["level"], first["node"], first["index"]) == ("serves", "info", "n1", 7)
    assert first["raw"] == "b'x'"  # A value that JSON cannot encode is logged as its repr.
    assert datetime.fromisoformat(first["timestamp"]).utcoffset() is not None
    assert (second["event"], second["level"]) == ("two\nlines", "warning")


def test_text_log_is_human_readable() -> None:
    line = logged("info", "text", 'structlog.get_logger().bind(node="n1").info("serves", index=7)')
    assert "[info" in line
    assert "serves" in line
    assert "node=n1" in line
    assert "index=7" in line
    assert "\x1b" not in line  # There are no colours without a terminal.


@pytest.mark.parametrize(
    ("environ", "is_coloured"), [({"TERM": "xterm"}, True), ({"TERM": "dumb"}, False), ({"NO_COLOR": "1"}, False)]
)
def test_colours_depend_on_the_terminal(
    monkeypatch: pytest.MonkeyPatch, environ: dict[str, str], is_coloured: bool
) -> None:
    for name in ("TERM", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    text = TextRenderer(colours=log_setup.has_colours())({"event": "serves", "level": "info"})
    assert ("\x1b" in text) == is_coloured


@pytest.mark.parametrize(
    ("level", "expected"),
    [
        ("debug", ["debug", "info", "warning", "error"]),
        ("info", ["info", "warning", "error"]),
        ("warning", ["warning", "error"]),
        ("error", ["error"]),
    ],
)
def test_level_filters_lines(level: str, expected: list[str]) -> None:
    code = "log = structlog.get_logger()\nfor level in ('debug', 'info', 'warning', 'error'): getattr(log, level)('x')"
    assert [json.loads(line)["level"] for line in logged(level, "json", code).splitlines()] == expected


def test_earlier_logger_uses_the_new_settings() -> None:
    code = 'log_setup.configure("error", "json"); log.info("quiet"); log.error("loud")'
    program = f'log = structlog.get_logger("early")\n{code}'
    assert [json.loads(line)["event"] for line in logged("info", "json", program).splitlines()] == ["loud"]


def test_context_variables_are_added() -> None:
    code = 'structlog.contextvars.bind_contextvars(task="t1"); structlog.get_logger().info("runs")'
    assert json.loads(logged("info", "json", code))["task"] == "t1"


def test_json_traceback_has_frames_but_no_variables() -> None:
    (line,) = logged("info", "json", FAILS).splitlines()
    error = json.loads(line)["exception"][0]
    assert (error["exc_type"], error["exc_value"]) == ("ValueError", "no such mailbox")
    assert [frame["name"] for frame in error["frames"]] == ["<module>", "handler"]
    assert SECRET not in line


def test_text_traceback_has_frames_but_no_variables() -> None:
    text = logged("info", "text", FAILS)
    assert "in handler" in text
    assert "ValueError: no such mailbox" in text
    assert SECRET not in text


@pytest.mark.parametrize(("level", "format_"), [("loud", "text"), ("INFO", "text"), ("info", "xml")])
def test_unknown_level_or_format_is_rejected(level: str, format_: str) -> None:
    with pytest.raises(ConfigError, match="must be one of"):
        log_setup.configure(level, format_)


# ---- Output of other libraries -----------------------------------------------------------------------

OTHERS = """
import logging, sys, threading, traceback, warnings
logging.getLogger("library").warning("%s is slow", "disk", extra={"ms": 7})
logging.getLogger("library").info("chatter")
warnings.warn("mind the gap")
logging.root.setLevel("INFO")
logging.getLogger("shop").info("order 7")
try:
    1 / 0
except ZeroDivisionError:
    logging.getLogger("shop").exception("failed")
    traceback.print_exc()
logging.getLogger("shop").info("%s %s", "too few")
print("printed", 3, file=sys.stderr)
print(json.dumps({"of": "another library"}), file=sys.stderr)
thread = threading.Thread(target=lambda: 1 / 0)
thread.start()
thread.join()
print("no end", end="", file=sys.stderr)
"""


def test_json_log_converts_all_other_output() -> None:
    lines = [json.loads(line) for line in logged("info", "json", f"import json{OTHERS}").splitlines()]
    events = [line.get("event") for line in lines]
    assert events[:4] == ["disk is slow", "UserWarning: mind the gap", "order 7", "failed"]
    assert (lines[0]["logger"], lines[0]["level"], lines[0]["ms"]) == ("library", "warning", 7)
    assert lines[3]["exception"][0]["exc_type"] == "ZeroDivisionError"
    assert events[4].startswith("Traceback")
    assert events[4].endswith("ZeroDivisionError: division by zero"), "in one piece"
    assert [text for text in ("printed 3", "uncaught exception", "no end") if text not in events] == []
    assert {"of": "another library"} in lines


def test_text_log_formats_standard_logging_records() -> None:
    text = logged("info", "text", f"import json{OTHERS}")
    assert re.search(r"Z \[warning *\] disk is slow +\[library\] ms=7\n", text)
    assert re.search(r"Z \[info *\] order 7 +\[shop\]\n", text)
    assert "chatter" not in text
    assert "\nprinted 3\n" in text, "as it was printed"


def test_application_logging_setup_is_respected() -> None:
    code = """
import logging
logging.basicConfig(format="mine: %(message)s")
logging.warning("once")
logging.info("not asked for")
"""
    assert logged("info", "text", code) == "mine: once\n"


@pytest.mark.slow
def test_startup_failure_is_logged_as_json() -> None:
    environ = {**os.environ, "TQ_LOG__FORMAT": "json", "TQ_NODE__LISTEN": "nowhere"}
    done = subprocess.run(
        [sys.executable, "-m", "tq", "broker"], capture_output=True, text=True, env=environ, timeout=60
    )
    (line,) = done.stderr.splitlines()
    assert "node.listen" in json.loads(line)["event"]


# ---- Write failures ----------------------------------------------------------------------------------


class Stream:
    """A stream that accepts ``takes`` bytes per call. With 0 it would block, and an exception is raised."""

    def __init__(self, takes: int | OSError = 1 << 20) -> None:
        self.takes = takes
        self.written = b""

    def write(self, data: memoryview, /) -> int | None:
        if isinstance(self.takes, OSError):
            raise self.takes
        taken = bytes(data[: self.takes])
        self.written += taken
        return len(taken) or None


@pytest.mark.parametrize("takes", [BrokenPipeError(), OSError(errno.ENOSPC, "disk full"), 0])
@pytest.mark.parametrize("format_", log_setup.FORMATS)
def test_lost_lines_are_reported_when_writing_resumes(takes: int | OSError, format_: str) -> None:
    stream = Stream()
    lines = log_setup.LineWriter(stream, format_)
    lines.write("one\n")
    stream.takes = takes
    lines.write("two\n")
    lines.write("three\n")
    assert (stream.written, lines.lost) == (b"one\n", 2)
    stream.takes = 3
    lines.write("four \udce9\n")
    first, reported, last = stream.written.decode().splitlines()
    assert (first, last, lines.lost) == ("one", "four \\udce9", 0)
    assert "could not be written" in reported
    assert (json.loads(reported)["lost"] == 2) if format_ == "json" else reported.endswith("lost=2")


@pytest.mark.slow
def test_process_survives_a_closed_log_pipe() -> None:
    program = """
import sys, structlog
from tq.observability import log_setup
log_setup.configure("info", "text")
log = structlog.get_logger()
sys.stdin.readline()  # by now the reader has gone
for n in range(1000):
    log.info("still here", n=n, text="x" * 1000)
print("alive", flush=True)
"""
    process = subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stderr is not None
    process.stderr.close()
    process.stderr = None
    out, _ = process.communicate("go on\n", timeout=60)
    assert (out, process.returncode) == ("alive\n", 0)


def test_silence_keeps_only_critical_lines(capsys: pytest.CaptureFixture[str]) -> None:
    before = structlog.get_config()
    try:
        log_setup.silence()
        log = structlog.get_logger()
        log.error("a simulated fault")
        log.critical("this is none")
    finally:
        structlog.configure(**before)
    events = "".join(capsys.readouterr())
    assert "this is none" in events
    assert "a simulated fault" not in events
