"""The conversion of handlers' results and exceptions into outcomes."""

from typing import Any

import pytest

from tq import limits
from tq.attempt.outcomes import Result, outcome_of_crash, outcome_of_error, outcome_of_result
from tq.model.enums import COMPLETE, FAIL, SNOOZE
from tq.protocol import messages as m
from tq.protocol.codec import decode, encode
from tq.protocol.outcomes import AttemptOutcome, build_error, build_failure
from tq.verdicts import Fatal, RetryAfter, Snooze


def caught(error: BaseException, give_up_on: Any = None) -> AttemptOutcome:
    def handler() -> None:
        raise error

    try:
        handler()
    except BaseException as seen:  # noqa: BLE001  # like invoke()
        return outcome_of_error(seen, give_up_on)
    raise AssertionError


@pytest.mark.parametrize("result", [b"abc", bytearray(b"abc"), memoryview(b"abc")])
def test_bytes_like_values_are_results(result: object) -> None:
    assert outcome_of_result("text/plain", result) == (COMPLETE, ["text/plain", b"abc"])


def test_none_is_an_empty_result() -> None:
    assert outcome_of_result("text/plain", None) == (COMPLETE, ["text/plain", b""])


def test_other_result_type_fails_permanently() -> None:
    outcome, (error, permanent, _after) = outcome_of_result("", {"a": 1})
    assert (outcome, permanent) == (FAIL, True)
    assert "returned dict" in error[1]


def test_oversized_result_fails_permanently() -> None:
    assert outcome_of_result("", bytes(limits.RESULT_BYTES_MAX))[0] == COMPLETE
    outcome, (error, permanent, _after) = outcome_of_result("", bytes(limits.RESULT_BYTES_MAX + 1))
    assert (outcome, error[0], permanent) == (FAIL, "ResultTooLarge", True)


def test_exception_has_type_message_and_traceback() -> None:
    outcome, (error, permanent, after_ms) = caught(ValueError("bad input"))
    assert (outcome, permanent, after_ms) == (FAIL, False, None)
    assert error[:2] == ["ValueError", "bad input"]
    assert "raise error" in error[2]


def test_only_leading_internal_frames_are_removed() -> None:
    """``exec`` creates functions that appear to belong to tq's own module."""
    ours: dict[str, Any] = {"__name__": "tq.worker.executors.invoke"}
    text = (
        "def outer(f, raised):\n try: f()\n except ValueError as e: return raised(e)\ndef inner():\n raise ValueError"
    )
    exec(text, ours)

    def handler() -> None:
        ours["inner"]()

    trace = ours["outer"](handler, outcome_of_error)[1][0][2]
    assert "in outer" not in trace
    assert trace.index("in handler") < trace.index("in inner")


def test_give_up_on_is_obeyed_and_may_raise() -> None:
    assert caught(ValueError("x"), lambda error: str(error) == "x")[1][1] is True
    assert caught(RetryAfter(5), lambda error: True)[1][1:] == [False, 5_000], "a verdict means what it says"
    _outcome, (error, permanent, _after) = caught(ValueError("x"), lambda error: 1 / 0)
    assert permanent is False
    assert error[1].startswith("x (")
    assert "ZeroDivisionError: division by zero" in error[1]


def test_exception_class_is_qualified_by_its_module() -> None:
    class Odd(Exception):
        pass

    assert caught(Odd())[1][0][0].endswith("test_outcomes.test_exception_class_is_qualified_by_its_module.<locals>.Odd")


def test_verdicts_map_to_outcomes() -> None:
    assert caught(Snooze(1.5)) == (SNOOZE, 1_500)
    assert caught(RetryAfter(0.25, "later"))[1][2] == 250
    assert caught(Fatal("never"))[1][1] is True


def test_group_with_one_error_is_unwrapped() -> None:
    """Nurseries and task groups wrap every error in a group."""
    _outcome, (error, permanent, _after) = caught(ExceptionGroup("1 sub-exception", [ConnectionError("gone")]))
    assert (error[:2], permanent) == (["ConnectionError", "gone"], False)
    assert "Exception Group Traceback" in error[2]
    assert caught(ExceptionGroup("x", [ExceptionGroup("y", [Snooze(2)])])) == (SNOOZE, 2_000)
    assert caught(ExceptionGroup("x", [RetryAfter(2), RetryAfter(3)]))[1][2] == 2_000


def test_fatal_decides_in_a_group_but_other_verdicts_do_not() -> None:
    _outcome, (error, permanent, *_) = caught(ExceptionGroup("x", [ValueError("a"), Fatal("never")]))
    assert (error[:2], permanent) == (["tq.verdicts.Fatal", "never"], True)
    _outcome, (error, permanent, after_ms) = caught(ExceptionGroup("x", [ValueError("a"), Snooze(2)]))
    assert (error[0], permanent, after_ms) == ("ExceptionGroup", False, None)


def test_exception_with_a_broken_str_is_reported() -> None:
    class Mute(Exception):
        def __str__(self) -> str:
            raise KeyError("no words")

    assert "str() raised KeyError" in caught(Mute())[1][0][1]


def test_long_errors_are_truncated_keeping_the_traceback_end() -> None:
    error = build_error("T" * 500, "é" * 100_000, "α" * 100_000 + "the last line")
    assert limits.ERROR_TEXT_BYTES_MAX - 10 <= sum(len(text.encode()) for text in error) <= limits.ERROR_TEXT_BYTES_MAX
    assert error[2].endswith("the last line")
    assert "(truncated)" in error[1]
    assert "(truncated)" in error[2]


@pytest.mark.parametrize("trace", ["", "short", "t" * 16_000])
@pytest.mark.parametrize("length", [0, 5_000, 49_000, 60_000, 65_536, 10_000_000])
def test_message_uses_the_space_left_by_the_traceback(length: int, trace: str) -> None:
    kind, message, traced = build_error("T", "e" * length, trace)
    assert len(f"{kind}{message}{traced}".encode()) <= limits.ERROR_TEXT_BYTES_MAX
    assert traced == trace
    assert message == "e" * length or len(f"{message}{trace}".encode()) >= limits.ERROR_TEXT_BYTES_MAX - 1


def test_long_message_is_not_repeated_in_the_traceback() -> None:
    message, trace = caught(ValueError("e" * 60_000))[1][0][1:]
    assert message == "e" * 60_000
    assert "in handler" in trace


def test_lone_surrogates_are_replaced() -> None:
    error = build_error("T", "a\ud800b", "c\udfffd")
    assert error[1:] == ("a?b", "c?d")


class Raises(Exception):
    """An exception whose ``str`` and ``repr`` raise."""

    def __str__(self) -> str:
        raise SystemExit

    __repr__ = __str__


class Timeless(RetryAfter):
    def __init__(self) -> None:
        """Omit the call to the base constructor, as a user's subclass might."""


def timed(verdict: Any, seconds: Any) -> Any:
    """Change the verdict's delay after its constructor has validated it."""
    verdict.seconds = seconds
    return verdict


def noted(error: Exception) -> Exception:
    error.__notes__ = [object(), "\udce9"]
    return error


def view_of_nothing() -> memoryview:
    view = memoryview(b"x")
    view.release()
    return view


@pytest.mark.parametrize("seconds", [1.8e9, 1e18, 10**400, float("nan"), float("inf"), -1, None])
def test_invalid_delay_is_a_retryable_failure(seconds: Any) -> None:
    for verdict in (timed(RetryAfter(1), seconds), timed(Snooze(1), seconds)):
        outcome, (error, permanent, after_ms) = caught(verdict)
        assert (outcome, permanent, after_ms) == (FAIL, False, None)
        assert "seconds from now" in error[1]


@pytest.mark.parametrize("make", [RetryAfter, Snooze])
def test_delay_too_large_for_a_float_is_rejected(make: Any) -> None:
    with pytest.raises(ValueError, match="seconds must be a finite number"):
        make(10**400)


@pytest.mark.parametrize(
    "outcome",
    [
        caught(Raises()),
        caught(Timeless()),
        caught(SystemExit(3)),
        caught(KeyboardInterrupt()),
        caught(noted(ValueError("\udce9" * 70_000))),
        caught(BaseExceptionGroup("many", [Raises(), ExceptionGroup("\ud800", [ValueError("x" * 100_000)] * 99)])),
        caught(type("é" * 300, (Exception,), {"__module__": None})()),
        caught(ValueError("x"), lambda error: 1 / 0),
        caught(timed(RetryAfter(1), 1e300)),
        caught(timed(Snooze(1), 1e300)),
        outcome_of_result("", Result("x" * 129, b"")),
        outcome_of_result("", Result("\ud800", b"")),
        outcome_of_result("", Result(None, b"")),  # type: ignore[arg-type]
        outcome_of_result("", Result("", "text")),  # type: ignore[arg-type]
        outcome_of_result("", view_of_nothing()),
        outcome_of_result("text/plain", b"x"),
        build_failure("T", "m", "t"),
        caught(Snooze(0)),
        caught(RetryAfter(3)),
        caught(OSError(5, "x")),
    ],
)
def test_every_outcome_can_be_encoded(outcome: AttemptOutcome) -> None:
    message = m.TaskResult(1, bytes(16), [[bytes(16), 5, outcome[0], outcome[1]]])
    frame = encode(message)
    assert decode(frame[4], frame[5:]) == message


def test_crash_includes_its_cause() -> None:
    assert outcome_of_crash("WorkerCrashed", "SIGSEGV")[1] == ("WorkerCrashed", "SIGSEGV", "")
