"""Which schedules have the same run times in every time zone."""

from datetime import UTC, datetime

import pytest

from tq.model.cron import Timetable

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
