"""Parsing and evaluation of rate limits."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tq.errors import InvalidRequest
from tq.model.rates import Rate, parse


@pytest.mark.parametrize(
    ("text", "rate", "canonical"),
    [
        ("100/s", Rate(100, 1_000, 10), "100/s"),
        ("5/m", Rate(5, 60_000, 1), "5/m"),
        ("5/min", Rate(5, 60_000, 1), "5/m"),
        ("1/10s", Rate(1, 10_000, 1), "1/10s"),
        ("100/1000ms burst 20", Rate(100, 1_000, 20), "100/s burst 20"),
        ("3/7ms", Rate(3, 7, 42), "3/7ms"),
    ],
)
def test_rate_is_parsed_and_formatted(text: str, rate: Rate, canonical: str) -> None:
    assert parse("rate", text) == rate
    assert str(rate) == canonical
    assert parse("rate", canonical) == rate


@pytest.mark.parametrize(
    "text",
    [
        "",
        "100",
        "/s",
        "0/s",
        "1/0s",
        "-1/s",
        "1/s ",
        "1.5/s",
        "1/w",
        "1/s burst 0",
        "9999999/s",
        "1/367d",
        5,
        None,
        "١/s",
    ],
)
def test_invalid_rate_is_rejected(text: Any) -> None:
    with pytest.raises(InvalidRequest, match="rate"):
        parse("rate", text)


@given(
    st.builds(Rate, st.integers(1, 200), st.integers(1, 2_000), st.integers(1, 20)),
    st.lists(st.tuples(st.integers(0, 500), st.integers(1, 30)), max_size=40),
)
def test_no_period_exceeds_the_rate_plus_the_burst(rate: Rate, requests: list[tuple[int, int]]) -> None:
    now, moment, starts = 1_700_000_000_000, 0, []
    for wait, requested in requests:
        now += wait
        count = min(requested, rate.available(moment, now))
        if count:
            moment = rate.consume(moment, now, count)
            starts.append((now, count))
        if not rate.available(moment, now):
            opens = rate.next_start_ms(moment)
            assert not rate.available(moment, opens - 1)
            assert rate.available(moment, opens)
    for first, (started, _) in enumerate(starts):
        total = 0
        for at, count in starts[first:]:
            total += count
            assert total <= rate.burst + (at - started) * rate.starts / rate.per_ms


def test_refunded_starts_are_available_again() -> None:
    rate = Rate(10, 1_000, 2)
    moment = rate.consume(0, 1_000, 2)
    assert rate.available(moment, 1_000) == 0
    assert rate.available(rate.consume(moment, 1_000, -1), 1_000) == 1
    assert rate.available(rate.consume(0, 1_000, -5), 1_000) == 2, "never more than the burst"
