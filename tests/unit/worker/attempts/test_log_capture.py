"""What an attempt has logged: bounded, and its last lines go with its error."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.worker.executors.test_invoke import plain
from tests.unit.worker.jobs import create_context
from tq import limits
from tq.auth import api_keys
from tq.model.enums import COMPLETE, FAIL
from tq.protocol.outcomes import LOG_BYTES_MAX, LOG_LINES_MAX, attach_log, build_error, split_log
from tq.statemachine.views.failures import error_location
from tq.system import RealRandom
from tq.worker.attempts.log_capture import LINES_MAX, WINDOW_MS, LogCapture
from tq.worker.context import Context
from tq.worker.executors.invoke import invoke
from tq.worker.log import admit_and_capture

NOON_MS = 12 * 3_600_000


def lines_of(**values: Any) -> list[str]:
    logged = LogCapture()
    logged.add(NOON_MS + 4_005, {"level": "info", "event": "paid", **values})
    return logged.lines()


def test_a_line_says_when_who_and_what() -> None:
    assert lines_of() == ["12:00:04.005 info paid"]
    error = KeyError("k")
    values = {"logger": "shop", "order": 7, "to": "a b", "exc_info": (KeyError, error, None)}
    assert lines_of(**values) == ["12:00:04.005 info shop: paid order=7 to='a b' (KeyError: 'k')"]


def test_secrets_of_ours_are_masked() -> None:
    key = api_keys.new(RealRandom()).text
    assert key not in lines_of(key=key)[0]


def test_who_logs_without_end_is_cut_short_and_told_so() -> None:
    logged = LogCapture()
    values = {"event": "x"}
    taken = [logged.add(NOON_MS, values) for _ in range(LINES_MAX + 5)]
    assert (sum(taken), logged.dropped, len(logged.lines())) == (LINES_MAX, 5, LOG_LINES_MAX)
    assert logged.add(NOON_MS + WINDOW_MS, values)
    assert (logged.take_dropped(), logged.dropped) == (5, 0)


def test_they_stand_above_the_traceback_and_come_off_again() -> None:
    trace = 'Traceback (most recent call last):\n  File "shop/mail.py", line 3, in send\nValueError: x\n'
    error = ["ValueError", "x", trace]
    told = attach_log(error, ["one", 'two\n\n  File "other.py", line 1, in quoted'])
    assert told[2] == (f'Last lines of its log:\n  one\n  two\n      File "other.py", line 1, in quoted\n\n{trace}')
    assert error_location(told[2]) == "shop/mail.py:send"
    assert split_log(told[2])[1] == trace
    assert split_log(trace) == ("", trace)
    assert attach_log(error, []) == error


@pytest.mark.parametrize("trace", ["", "é" * 100_000])
def test_the_last_lines_that_fit_are_kept_and_the_traceback_is_whole(trace: str) -> None:
    error = build_error("E", "m", trace)
    told = attach_log(error, [f"{number} {'é' * 400}" for number in range(LOG_LINES_MAX)])
    assert told[2].endswith(error[2])
    assert sum(len(text.encode()) for text in told) <= limits.ERROR_TEXT_BYTES_MAX
    assert len(told[2].encode()) - len(error[2].encode()) <= LOG_BYTES_MAX
    assert (f"{LOG_LINES_MAX - 1} é" in told[2]) == (not trace), "none, where the traceback has taken all"


def test_a_failure_has_them_and_a_success_has_none() -> None:
    def handler(payload: bytes, ctx: Context) -> bytes:
        admit_and_capture({"level": "info", "event": "paid"})
        if payload:
            raise ValueError("x")
        return b""

    outcome, (error, _permanent, _after) = invoke(plain(handler), b"fail", create_context())
    assert (outcome, error[2].startswith("Last lines of its log:\n  ")) == (FAIL, True)
    assert invoke(plain(handler), b"", create_context())[0] == COMPLETE


def test_what_cannot_be_shown_costs_the_lines_alone() -> None:
    class Odd:
        def __repr__(self) -> str:
            raise RuntimeError

    def handler(payload: bytes, ctx: Context) -> bytes:
        admit_and_capture({"event": "odd", "of": Odd()})
        raise ValueError("x")

    assert invoke(plain(handler), b"", create_context())[1][0][0] == "ValueError"
