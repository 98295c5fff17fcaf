"""An attempt's log capture: the rate limit, and the last lines that are stored with its error."""

import tracemalloc
from typing import Any

import pytest

from tests.unit.worker.executors.plain_handlers import plain
from tests.unit.worker.jobs import create_context
from tq import limits
from tq.attempt.log_capture import LINES_MAX, WINDOW_MS, LogCapture
from tq.auth import api_keys
from tq.model.enums import COMPLETE, FAIL
from tq.observability.log_format import escape_entry
from tq.protocol.outcomes import LOG_BYTES_MAX, LOG_LINES_MAX, attach_log, build_error, split_log
from tq.statemachine.views.failures import error_location
from tq.system import RealRandom
from tq.worker.context import Context
from tq.worker.executors.invoke import invoke
from tq.worker.logs.lines import admit_and_capture

NOON_MS = 12 * 3_600_000


def lines_of(**values: Any) -> list[str]:
    capture = LogCapture()
    capture.keep(NOON_MS + 4_005, {"level": "info", "event": "paid", **values})
    return capture.lines()


def test_line_has_time_level_logger_and_fields() -> None:
    assert lines_of() == ["12:00:04.005 info paid"]
    error = KeyError("k")
    values = {"logger": "shop", "order": 7, "to": "a b", "exc_info": (KeyError, error, None)}
    assert lines_of(**values) == ["12:00:04.005 info shop: paid order=7 to='a b' (KeyError: 'k')"]


def test_later_lines_of_a_message_are_indented() -> None:
    assert lines_of(event="a\n12:00:05.000 error b\r") == ["12:00:04.005 info a\n    12:00:05.000 error b\\r"]


@pytest.mark.parametrize("char", ["x", "\0", "\n.", "\u202e"])
@pytest.mark.parametrize("write", [lambda text: lines_of(event=text), escape_entry], ids=["stored", "written"])
def test_memory_for_a_long_line_is_a_small_multiple_of_its_size(char: str, write: Any) -> None:
    text = char * 20_000
    tracemalloc.start()
    try:
        write(text)
        _current, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20 * len(text)


def test_api_keys_are_masked() -> None:
    key = api_keys.new(RealRandom()).text
    assert key not in lines_of(key=key)[0]


def test_rate_limit_drops_and_counts_lines() -> None:
    capture = LogCapture()
    taken = [capture.keep(NOON_MS, {"event": "x"}) and capture.admit(NOON_MS) for _ in range(LINES_MAX + 5)]
    assert (sum(taken), capture.dropped, len(capture.lines())) == (LINES_MAX, 5, LOG_LINES_MAX)
    assert capture.admit(NOON_MS + WINDOW_MS)
    assert (capture.take_dropped(), capture.dropped) == (5, 0)


def test_lines_are_prepended_to_the_traceback_and_can_be_split_off() -> None:
    trace = 'Traceback (most recent call last):\n  File "shop/mail.py", line 3, in send\nValueError: x\n'
    error = build_error("ValueError", "x", trace)
    combined = attach_log(error, ["one", 'two\n\n  File "other.py", line 1, in quoted'])
    assert combined[2] == (f'Last lines of its log:\n  one\n  two\n      File "other.py", line 1, in quoted\n\n{trace}')
    assert error_location(combined[2]) == "shop/mail.py:send"
    assert split_log(combined[2])[1] == trace
    assert split_log(trace) == ("", trace)
    assert attach_log(error, []) == error


@pytest.mark.parametrize("trace", ["", "é" * 100_000])
def test_lines_never_displace_the_traceback(trace: str) -> None:
    error = build_error("E", "m", trace)
    combined = attach_log(error, [f"{number} {'é' * 400}" for number in range(LOG_LINES_MAX)])
    assert combined[2].endswith(error[2])
    assert sum(len(text.encode()) for text in combined) <= limits.ERROR_TEXT_BYTES_MAX
    assert len(combined[2].encode()) - len(error[2].encode()) <= LOG_BYTES_MAX
    assert (f"{LOG_LINES_MAX - 1} é" in combined[2]) == (not trace), "none, where the traceback has taken all"


def test_only_failures_include_the_lines() -> None:
    def handler(payload: bytes, ctx: Context) -> bytes:
        admit_and_capture({"level": "info", "event": "paid"})
        if payload:
            raise ValueError("x")
        return b""

    outcome, (error, _permanent, _after) = invoke(plain(handler), b"fail", create_context())
    assert (outcome, error[2].startswith("Last lines of its log:\n  ")) == (FAIL, True)
    assert invoke(plain(handler), b"", create_context())[0] == COMPLETE


def test_unprintable_value_does_not_hide_the_error() -> None:
    class Odd:
        def __repr__(self) -> str:
            raise RuntimeError

    def handler(payload: bytes, ctx: Context) -> bytes:
        admit_and_capture({"event": "odd", "of": Odd()})
        raise ValueError("x")

    assert invoke(plain(handler), b"", create_context())[1][0][0] == "ValueError"
