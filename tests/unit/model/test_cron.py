"""Run times of schedules, especially around daylight saving time changes."""

import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from tq.errors import InvalidRequest
from tq.limits import DAY_MS, HOUR_MS, MINUTE_MS, TIME_MS_MAX
from tq.model.cron import Timetable, describe_mistake, format_local_time, get_timetable


def ms(*moment: int) -> int:
    return round(datetime(*moment, tzinfo=UTC).timestamp() * 1000)  # type: ignore[misc, arg-type]


def next_runs(expression: str, zone: str, after_ms: int, count: int) -> list[str]:
    runs = []
    for _ in range(count):
        next_ms = get_timetable(expression, zone).next_after(after_ms)
        assert next_ms is not None
        assert next_ms > after_ms
        after_ms = next_ms
        runs.append(format_local_time(after_ms, zone))
    return runs


def test_skipped_time_runs_after_the_gap() -> None:
    for expression in ("30 2 * * *", "0 30 2 * * *"):
        assert next_runs(expression, "Europe/Berlin", ms(2024, 3, 30), 3) == [
            "2024-03-30 02:30 CET",
            "2024-03-31 03:00 CEST",
            "2024-04-01 02:30 CEST",
        ]


def test_repeated_time_runs_once() -> None:
    for expression in ("30 2 * * *", "0 30 2 * * *"):
        assert next_runs(expression, "Europe/Berlin", ms(2024, 10, 26), 3) == [
            "2024-10-26 02:30 CEST",
            "2024-10-27 02:30 CEST",
            "2024-10-28 02:30 CET",
        ]
    between_both = ms(2024, 10, 27, 1, 10)  # 02:10 for the second time
    assert next_runs("30 2 * * *", "Europe/Berlin", between_both, 1) == ["2024-10-28 02:30 CET"]


def test_wildcard_fields_use_elapsed_time() -> None:
    start_ms = ms(2024, 10, 26, 23, 59)
    runs = next_runs("*/15 * * * *", "Europe/Berlin", start_ms, 16)
    assert runs[3:12:4] == ["2024-10-27 02:45 CEST", "2024-10-27 02:45 CET", "2024-10-27 03:45 CET"]
    assert get_timetable("@every 90s", "Europe/Berlin").next_after(ms(2024, 3, 31, 1)) == ms(2024, 3, 31, 1, 1, 30)


CHANGES = {
    "Europe/Berlin": [(2024, 3, 31), (2024, 10, 27)],
    "America/New_York": [(2024, 3, 10), (2024, 11, 3)],
    "Australia/Lord_Howe": [(2024, 4, 7), (2024, 10, 6)],  # by half an hour
    "America/Havana": [(2024, 3, 10), (2024, 11, 3)],  # at midnight
    "Pacific/Apia": [(2011, 12, 30)],  # A whole day was skipped.
}
EXPRESSIONS = {
    "30 2 * * *": ({30}, {2}),
    "0 0 * * *": ({0}, {0}),
    "15 0,1,2,3 * * *": ({15}, {0, 1, 2, 3}),
    "*/20 1 * * *": ({0, 20, 40}, {1}),
    "45 * * * *": ({45}, set(range(24))),
    "*/30 * * * *": ({0, 30}, set(range(24))),
}


@pytest.mark.parametrize("zone", CHANGES)
def test_clock_changes_match_a_brute_force_model(zone: str) -> None:
    """Compare with a model that examines every minute."""
    place = ZoneInfo(zone)
    for day in CHANGES[zone]:
        begin = datetime(*day, tzinfo=UTC) - timedelta(hours=24)
        minutes = [begin + timedelta(minutes=n) for n in range(60 * 60)]
        wall_times = [minute.astimezone(place).replace(tzinfo=None) for minute in minutes]
        for expression, (at_minute, at_hour) in EXPRESSIONS.items():
            expected, done = [], wall_times[0]
            for minute, wall in zip(minutes[1:], wall_times[1:], strict=True):
                if "*" in expression[:4]:
                    is_due = wall.minute in at_minute and wall.hour in at_hour
                else:  # A run is due if a matching wall-clock time was newly reached or skipped.
                    fresh = [done + timedelta(minutes=n + 1) for n in range(round((wall - done).total_seconds()) // 60)]
                    is_due = any(one.minute in at_minute and one.hour in at_hour for one in fresh)
                    done = max(done, wall)
                if is_due:
                    expected.append(minute)
            runs, after_ms = [], round(begin.timestamp() * 1000)
            while (next_ms := get_timetable(expression, zone).next_after(after_ms)) is not None and next_ms <= minutes[
                -1
            ].timestamp() * 1000:
                after_ms = next_ms
                runs.append(datetime.fromtimestamp(next_ms / 1000, UTC))
            assert runs == expected, expression


def test_rare_days_are_found() -> None:
    assert next_runs("0 12 29 2 *", "UTC", ms(2026, 1, 1), 2) == ["2028-02-29 12:00 UTC", "2032-02-29 12:00 UTC"]
    assert next_runs("*/30 2 29 3 *", "Europe/Berlin", ms(2020, 1, 1), 1) == [
        "2021-03-29 02:00 CEST"
    ]  # That time was skipped in 2020.
    assert next_runs("0 9 L * *", "UTC", ms(2026, 1, 31, 10), 1) == ["2026-02-28 09:00 UTC"]


def test_start_and_end_limit_the_runs() -> None:
    start_ms, end_ms = ms(2026, 5, 1), ms(2026, 5, 2)
    daily = get_timetable("@daily", "UTC", start_ms, end_ms)
    assert [daily.next_after(ms(2026, 1, 1)), daily.next_after(start_ms), daily.next_after(end_ms)] == [
        start_ms,
        end_ms,
        None,
    ]
    every = get_timetable("@every 1h", "UTC", start_ms + 5 * MINUTE_MS, None)
    assert every.next_after(start_ms + HOUR_MS) == start_ms + HOUR_MS + 5 * MINUTE_MS


@pytest.mark.parametrize(
    ("expression", "zone", "pattern"),
    [
        ("61 * * * *", "UTC", "'61' is not a valid minute"),
        ("0 0 3 * * FOO", "UTC", "'FOO' is not a valid day of the week"),
        ("0 3 * *", "UTC", "five fields"),
        ("@reboot", "UTC", "@hourly"),
        ("@every day", "UTC", '"@every 90s"'),
        ("@every 20ms", "UTC", "whole seconds"),
        ("@every 2w", "UTC", "@every 14d"),
        ("0 3 * * SAT-SUN", "UTC", "SAT,SUN"),
        ("0 3 1 NOV-FEB *", "UTC", "NOV-DEC,JAN-FEB"),
        ("0 3 * * FRIL", "UTC", "5L"),
        ("0 0 30 2 *", "UTC", "no date"),
        ("@daily", "Europe/berlin", "mean 'Europe/Berlin'"),
        ("@daily", "../../etc/passwd", "IANA time zone"),
    ],
)
def test_invalid_schedule_is_rejected(expression: str, zone: str, pattern: str) -> None:
    with pytest.raises(InvalidRequest, match=pattern):
        get_timetable(expression, zone)


@pytest.mark.parametrize("expression", ["0 3 * * *", "* * * * *", "@every 1h", "59 23 31 12 *"])
@pytest.mark.parametrize("zone", ["UTC", "America/New_York", "Pacific/Kiritimati"])
def test_no_run_is_after_year_9999(expression: str, zone: str) -> None:
    last_ms = ms(9999, 1, 1)
    for moment_ms in (*range(last_ms - 3 * DAY_MS, last_ms + 3 * DAY_MS, HOUR_MS), ms(9999, 12, 31, 23), TIME_MS_MAX):
        next_ms = get_timetable(expression, zone).next_after(moment_ms)
        assert next_ms is None or (moment_ms < next_ms <= last_ms and format_local_time(next_ms, zone))
    assert get_timetable(expression, zone, TIME_MS_MAX).next_after(0) is None


@pytest.mark.parametrize(
    ("expression", "pattern"),
    [
        ("*/90 * * * *", r"'\*/90' .* minute 0,.*@every 90m"),
        ("0 */36 * * *", "hour 0,.*@every 36h"),
        ("0 0 */45 * *", "day of the month 1,.*@every 45d"),
        ("0 0 1 */18 *", "month 1,"),
        ("0 0 * * */9", "day of the week 0,"),
        ("*/90 0 0 * * *", "second 0,"),
        ("10-20/30 * * * *", "minute 10,"),
        ("0,5/90 * * * *", "minute 5,"),
        ("0 0 5/40 * *", "day of the month 5,"),
        ("0 0 1 3-6/9 *", "month 3,"),
    ],
)
def test_oversized_step_is_a_mistake_but_still_runs(expression: str, pattern: str) -> None:
    assert re.search(pattern, describe_mistake(expression, "UTC") or "")
    assert get_timetable(expression, "UTC").next_after(0) is not None


@pytest.mark.parametrize(
    "expression",
    ["*/60 * * * *", "0 */24 * * *", "*/45 9-17 * * MON-FRI", "0 0 */31 * *", "0 0 1 1/12 *", "@daily", "@every 90m"],
)
def test_correct_schedule_has_no_mistake(expression: str) -> None:
    assert describe_mistake(expression, "UTC", 0, ms(2030, 1, 1)) is None


def test_window_without_a_run_is_a_mistake() -> None:
    noon, evening = ms(2026, 5, 1, 12), ms(2026, 5, 1, 18)
    assert "before it starts" in (describe_mistake("@hourly", "UTC", evening, noon) or "")
    for expression in ("0 3 * * *", "@yearly"):
        assert "no run" in (describe_mistake(expression, "UTC", noon, evening) or "")
    assert describe_mistake("@every 5h", "UTC", noon, evening) is None
    assert describe_mistake("@daily", "UTC", None, ms(1970, 1, 2)) is None, "an expired schedule is not a mistake"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("utc", "UTC"),
        ("Berlin", "Europe/Berlin"),
        ("america/new york", "America/New_York"),
        ("Europe/Lodnon", "Europe/London"),
        ("Asia/Shanghaii", "Asia/Shanghai"),
        *[(typed, None) for typed in ("PST", "AEST", "GMT+2", "UTC+1", "Etc/GMT+15", "Europe/Lublin", "Asia/Bali")],
    ],
)
def test_zone_is_suggested_only_for_a_misspelling(typed: str, meant: str | None) -> None:
    with pytest.raises(InvalidRequest) as raised:
        get_timetable("@daily", typed)
    assert raised.value.message.partition("Did you mean ")[2] == (f"{meant!r}?" if meant else "")


# ---- Cron zones ----
# Which schedules have the same run times in every time zone.

BEFORE_CLOCK_CHANGE_MS = int(datetime(2027, 10, 30, 12, tzinfo=UTC).timestamp()) * 1000
SAME = [
    "* * * * *",
    "*/3 * * * *",
    "*/15 * * * *",
    "7,22,37,52 * * * *",
    "2-59/5 */1 * * *",
    "*/10 * * * * *",
    "* 0-23 1-31 1-12 0-6",
    "* * * * 1-7",
    "@every 7h",
]
DIFFERENT = [
    "*/2 * * * *",
    "*/10 * * * *",
    "*/30 * * * *",
    "@hourly",
    "* 0 * * * *",
    "* */2 * * *",
    "* * 1-30 * *",
    "* * L * *",
    "* * * 1-10 *",
    "* * * * 1-5",
    "0-59 0-23 * * *",
]


@pytest.mark.parametrize("expression", SAME + DIFFERENT)
def test_only_a_schedule_with_equal_run_times_is_the_same_in_every_zone(expression):
    moments = range(BEFORE_CLOCK_CHANGE_MS, BEFORE_CLOCK_CHANGE_MS + 48 * 3_600_000, 29 * 60_000)
    zones = "UTC", "Europe/Berlin", "Asia/Kolkata", "Asia/Kathmandu"
    run_times = {tuple(map(Timetable(expression, zone).next_after, moments)) for zone in zones}
    assert Timetable(expression, "UTC").is_same_in_every_zone == (len(run_times) == 1) == (expression in SAME)
