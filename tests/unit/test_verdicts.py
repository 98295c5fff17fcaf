"""The exceptions that handlers raise to control retries."""

import copy
import math
import pickle
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from email.utils import format_datetime

import pytest

from tq import App, Retry, current
from tq.testing import memory_broker
from tq.verdicts import Fatal, RetryAfter, Snooze, Stopped, Verdict


def test_verdicts_keep_their_delay_and_message() -> None:
    assert RetryAfter(1.5).seconds == 1.5
    assert "1.5 s" in str(RetryAfter(1.5))
    assert str(RetryAfter(2, "the mail server is away")) == "the mail server is away"
    assert Snooze(0).seconds == 0
    assert str(Fatal("no such address")) == "no such address"


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("20", 20),
        ("3, 5", 5),
        ("120,60", 120),
        (" 0.5 ", 0.5),
        (None, 1),
        ("", 1),
        (-0.01, 0),
        (Decimal(2), 2),
        ("Sun Nov  6 08:49:37 1994", 0),
    ],
)
def test_retry_after_header_is_accepted(value: str | None, seconds: float) -> None:
    assert Snooze(value).seconds == RetryAfter(value).seconds == seconds


def test_http_date_counts_from_now() -> None:
    tomorrow = format_datetime(datetime.now(UTC) + timedelta(days=1), usegmt=True)
    assert round(Snooze(tomorrow).seconds / 3600) == 24


@pytest.mark.parametrize("seconds", [math.inf, -math.inf, math.nan, "nan", "soon", [5]])
@pytest.mark.parametrize("verdict", [RetryAfter, Snooze])
def test_invalid_delay_is_rejected(verdict: type[RetryAfter | Snooze], seconds: object) -> None:
    with pytest.raises(ValueError, match="seconds must be") as caught:
        verdict(seconds)  # type: ignore[arg-type]
    assert verdict.__name__ in str(caught.value)


class Busy(RetryAfter):
    def __init__(self) -> None:
        super().__init__(60, "the bank is busy")


@pytest.mark.parametrize(
    "verdict", [RetryAfter(2, "later"), Snooze(0.5), Fatal("no"), Stopped("time-out"), Busy()], ids=repr
)
def test_verdicts_survive_pickling_and_copying(verdict: BaseException) -> None:
    """Process pools and pytest-xdist pickle exceptions."""
    verdict.add_note("from there")
    for again in (pickle.loads(pickle.dumps(verdict)), copy.copy(verdict), copy.deepcopy(verdict)):
        assert (type(again), repr(again), vars(again)) == (type(verdict), repr(verdict), vars(verdict))


def test_except_exception_catches_verdicts_but_not_stopped() -> None:
    assert all(issubclass(verdict, Verdict) for verdict in (RetryAfter, Snooze, Fatal))
    assert issubclass(Verdict, Exception)
    assert not issubclass(Stopped, Exception)


@pytest.mark.parametrize(("header", "delay_s"), [(None, 40), ("", 40), ("1", 1)])
def test_retry_without_a_header_keeps_the_backoff(header: str | None, delay_s: float) -> None:
    app = App()

    @app.task(retry=Retry(backoff_base=40, jitter=0))
    def call() -> None:
        if current().attempt == 1:
            raise Retry.after(header)

    with memory_broker() as broker:
        broker.run(app)
        handle = call.submit()
        broker.advance(delay_s - 0.5)
        assert handle.status().state == "scheduled"
        broker.advance(1)
        assert handle.status().state == "completed"
