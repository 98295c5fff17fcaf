"""Tests for parsing and formatting durations and timestamps."""

import time
from collections.abc import Iterator

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

from tq.cli import times

NOW = 1_764_151_200.0  # 2025-11-26T10:00:00Z


@pytest.mark.parametrize(
    ("text", "length"),
    [
        ("0", 0),
        ("90", 90),
        ("1.5", 1.5),
        ("90s", 90),
        ("10m", 600),
        ("2h", 7_200),
        ("1h30m", 5_400),
        ("3d", 259_200),
        ("1w", 604_800),
        ("500ms", 0.5),
        ("1.5h", 5_400),
        (" 10M ", 600),
        ("10 min", 600),
        ("2 days", 172_800),
        ("1,5h", 5_400),
        ("1 hour, 30 minutes", 5_400),
        ("5 m", 300),
        ("1,5", 1.5),
    ],
)
def test_durations_are_parsed(text: str, length: float) -> None:
    assert times.parse_duration("--delay", text) == length


@pytest.mark.parametrize(
    "text", ["", "soon", "10x", "-5", "m", "1h x", "1,500", "1,500ms", "1.5.2h", "nan", "inf", "1e400", "m10"]
)
def test_invalid_duration_error_has_examples(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="10m") as caught:
        times.parse_duration("--delay", text)
    assert caught.value.param_hint == "--delay"


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("10m", NOW - 600),
        ("0", NOW),
        ("1764151200.5", NOW + 0.5),  # A Unix timestamp, as in JSON output.
        ("2025-11-26T10:00:00Z", NOW),
        ("10m ago", NOW - 600),
        ("2025-11-26T11:00:00.250+01:00", NOW + 0.25),
    ],
)
def test_past_times_are_parsed(text: str, moment: float) -> None:
    assert times.parse_past_time("--since", text, NOW) == moment


@pytest.fixture
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")  # This form needs no time zone database.
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.usefixtures("berlin")
def test_timestamp_without_a_zone_is_local_and_reported(capsys: pytest.CaptureFixture[str]) -> None:
    assert times.parse_future_time("--not-before", "2025-11-26 11:00", NOW) == NOW
    assert "local time (2025-11-26T10:00:00.000Z)" in capsys.readouterr().err
    assert times.parse_past_time("--since", "2025-11-26", NOW) == NOW - 11 * 3_600
    assert times.add_time_zone("--since", "2025-11-26") == "2025-11-26T00:00:00+01:00"
    assert times.add_time_zone("--since", "10m") == "10m"


@pytest.mark.usefixtures("berlin")
@pytest.mark.parametrize("text", ["2025-10-26T02:30", "2025-03-30T02:30"])
def test_ambiguous_local_time_is_rejected(text: str) -> None:
    with pytest.raises(typer.BadParameter, match="UTC offset"):
        times.parse_future_time("--not-before", text, NOW)


@pytest.mark.usefixtures("berlin")
def test_compact_dates_and_epoch_milliseconds_are_not_durations(capsys: pytest.CaptureFixture[str]) -> None:
    """As a number of seconds, 20251126 would be 234 days."""
    assert times.parse_future_time("--not-before", "20251127", NOW) == NOW + 13 * 3_600
    assert times.parse_past_time("--since", "20251126", NOW) == NOW - 11 * 3_600
    assert "local time" in capsys.readouterr().err
    for read in (times.parse_past_time, times.parse_future_time):
        assert read("--since", "1764151200250", NOW) == NOW + 0.25
        with pytest.raises(typer.BadParameter, match="not a time"):
            read("--since", "17641512002500000", NOW)


def test_capital_m_warns_that_it_means_minutes(capsys: pytest.CaptureFixture[str]) -> None:
    assert times.parse_duration("--keep-dead", "6M") == 360
    assert capsys.readouterr().err.startswith("--keep-dead 6M means 6m")
    assert times.parse_duration("--keep-dead", "10 Min") == 600
    assert times.parse_duration("--keep-dead", "10m") == 600
    assert capsys.readouterr().err == ""


def test_future_times_are_parsed() -> None:
    assert times.parse_future_time("--not-before", "in 10 min", NOW) == NOW + 600
    assert times.parse_future_time("--not-before", "10m", NOW) == NOW + 600
    assert times.parse_future_time("--not-before", "2025-11-26T10:00:01Z", NOW) == NOW + 1
    assert times.parse_future_time("--not-before", None, NOW) is None


@pytest.mark.parametrize("text", ["yesterday", "2025-13-01", "26.11.2025", "10:00"])
def test_invalid_time_error_has_an_example(text: str) -> None:
    for read in (times.parse_past_time, times.parse_future_time):
        with pytest.raises(typer.BadParameter, match="2026-11-26T10:00:00Z"):
            read("--since", text, NOW)


@pytest.mark.parametrize(
    ("length", "shown"),
    [
        (0, "0s"),
        (0.0004, "1ms"),
        (0.25, "250ms"),
        (0.9999, "1s"),
        (9, "9s"),
        (9.5, "9.5s"),
        (42, "42s"),
        (60, "1m"),
        (422, "7m2s"),
        (3_600, "1h"),
        (3_661, "1h1m"),
        (273_601, "3d4h"),
    ],
)
def test_durations_are_formatted(length: float, shown: str) -> None:
    assert times.format_duration(length) == shown


@given(st.floats(0, 1e8))
def test_formatted_durations_can_be_parsed(length: float) -> None:
    typed = times.parse_duration("--delay", times.format_duration(length))
    assert typed is not None
    assert abs(typed - length) <= max(0.051, length * 0.1)  # Only the two largest units are printed.


def test_timestamps_are_formatted() -> None:
    assert times.format_timestamp(1.5) == "1970-01-01T00:00:01.500Z"
    assert times.format_time_of_day(1.5) == "00:00:01.500Z"
    assert times.format_age(NOW - 422, NOW) == "7m2s"
    assert times.format_age(NOW + 30, NOW) == "in 30s"
    assert times.format_age(NOW + 0.5, NOW) == "0s", "small clock skew is ignored"
