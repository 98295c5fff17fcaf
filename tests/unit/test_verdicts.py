"""What handlers raise on purpose."""

from __future__ import annotations

import copy
import math
import pickle

import pytest

from tq.verdicts import Fatal, RetryAfter, Snooze, Stopped, Verdict


def test_waits_are_kept_and_told() -> None:
    assert RetryAfter(1.5).seconds == 1.5
    assert "1.5 s" in str(RetryAfter(1.5))
    assert str(RetryAfter(2, "the mail server is away")) == "the mail server is away"
    assert Snooze(0).seconds == 0
    assert str(Fatal("no such address")) == "no such address"


@pytest.mark.parametrize("seconds", [-1, math.inf, -math.inf, math.nan, "5", None])
@pytest.mark.parametrize("verdict", [RetryAfter, Snooze])
def test_a_wait_that_is_none_is_refused(verdict: type[RetryAfter | Snooze], seconds: object) -> None:
    with pytest.raises(ValueError, match="seconds must be") as caught:
        verdict(seconds)  # type: ignore[arg-type]
    assert verdict.__name__ in str(caught.value)


class Busy(RetryAfter):
    def __init__(self) -> None:
        super().__init__(60, "the bank is busy")


@pytest.mark.parametrize(
    "verdict", [RetryAfter(2, "later"), Snooze(0.5), Fatal("no"), Stopped("time-out"), Busy()], ids=repr
)
def test_they_reach_other_processes_whole(verdict: BaseException) -> None:
    """Process pools and pytest-xdist send what was raised there."""
    verdict.add_note("from there")
    for again in (pickle.loads(pickle.dumps(verdict)), copy.copy(verdict), copy.deepcopy(verdict)):
        assert (type(again), repr(again), vars(again)) == (type(verdict), repr(verdict), vars(verdict))


def test_except_exception_catches_verdicts_and_lets_stopped_pass() -> None:
    assert all(issubclass(verdict, Verdict) for verdict in (RetryAfter, Snooze, Fatal))
    assert issubclass(Verdict, Exception)
    assert not issubclass(Stopped, Exception)
