"""Calculation of a schedule's run times, from a cron expression in a time zone or from an interval.

``cronsim`` finds the wall-clock times that match an expression, as if there were no daylight saving time. This module
then handles clock changes with three rules:

- A time that is skipped runs once, immediately after the gap.
- A time that occurs twice runs once, at its first occurrence.
- If the minute or hour field starts with ``*``, and for ``@every``, elapsed time counts. "Every quarter of an hour"
  stays evenly spaced on every day.

Time zones come only from the ``tzdata`` package, so nodes agree regardless of what their machines have installed. The
package's version may still differ between nodes. Therefore only the leader calculates run times, and the log stores the
results (``tq/broker/leader/services/tick_crons.py``).

Most programs that import this module have no schedules, so its dependencies are imported on first use.

Rejected alternatives: cronsim's own time zone handling, which uses different rules for expressions with seconds and is
wrong where clocks change by half an hour; and croniter, which runs 02:30 twice on a 25-hour day and has no type
annotations.
"""

import re
from datetime import datetime, timedelta
from functools import cache, lru_cache
from itertools import pairwise
from typing import Final
lazy from importlib import resources
lazy from importlib.resources.abc import Traversable
lazy from zoneinfo import ZoneInfo

lazy import tzdata
lazy from cronsim import CronSim, CronSimError

from tq.errors import InvalidRequest
from tq.limits import DAY_MS, DURATION_MS_MAX, SECOND_MS

ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
SYNTAX_HINT: Final = (
    'must have five fields such as "0 3 * * *", or six with the seconds first, or be an interval such as "@every 90s", '
    "or one of " + ", ".join(ALIASES)
)
INTERVAL_MS_MIN: Final = SECOND_MS

_EPOCH: Final = datetime(1970, 1, 1)  # Naive, because it is used for wall-clock times.
_LAST_MS: Final = (datetime(9999, 1, 1) - _EPOCH) // timedelta(milliseconds=1)
"""The latest possible run time. ``datetime`` cannot represent years after 9999."""
_DAY_S: Final = DAY_MS // SECOND_MS
_ZONE_STEP_MINUTES: Final = 15
"""Every UTC offset in use is a multiple of this, such as Nepal's 5:45."""
_FIELDS: Final = ("minute", "hour", "day of the month", "month", "day of the week")
_SIZES: Final = {
    "second": (60, "s"),
    "minute": (60, "m"),
    "hour": (24, "h"),
    "day of the month": (31, "d"),
    "month": (12, ""),
    "day of the week": (7, ""),
}
"""The number of values of each cron field, and the corresponding unit of ``@every``."""
_ONE_BASED_FIELDS: Final = ("day of the month", "month")
_STEP: Final = re.compile(r"(?:\*|(\d+)(?:-(\d+))?)/(\d+)")
_UNITS: Final = {"ms": 1, "s": SECOND_MS, "m": 60 * SECOND_MS, "h": 3_600 * SECOND_MS, "d": DAY_MS}
_REGIONS: Final = ("Africa/", "America/", "Asia/", "Atlantic/", "Australia/", "Europe/", "Indian/", "Pacific/")
_CITY_CHARS_MIN: Final = 6
_PART: Final = re.compile(r"(\d+)(ms|s|m|h|d)")


class Timetable:
    """The run times of a schedule. Times are whole seconds, expressed as Unix time in milliseconds."""

    def __init__(self, expression: str, zone: str, start_ms: int | None = None, end_ms: int | None = None) -> None:
        """Parse a cron expression or ``@every`` interval, or raise InvalidRequest. Both bounds are inclusive."""
        self._zone = _load_zone(zone)
        self._start_ms = start_ms
        self._end_ms = _LAST_MS if end_ms is None else min(end_ms, _LAST_MS)
        fields = ALIASES.get(expression.strip().lower(), expression).split()
        # The interval of an `@every` schedule, or 0 for a cron expression.
        self._every_ms = _parse_interval_ms(expression, fields) if fields[:1] == ["@every"] else 0
        if not self._every_ms:
            self._matching_times = _parse_expression(expression, fields)
            *_seconds, minute, hour, _day, _month, _weekday = fields
            self._is_evenly_spaced = minute.startswith("*") or hour.startswith("*")
            if self._next_match(0) is None:
                raise InvalidRequest.of("expression", expression, "no date matches it")

    @property
    def is_same_in_every_zone(self) -> bool:
        """Whether the time zone has no effect on the run times."""
        if self._every_ms:
            return True
        times = self._matching_times
        return (
            self._is_evenly_spaced
            and {(minute + _ZONE_STEP_MINUTES) % 60 for minute in times.minutes} == times.minutes
            and times.hours.issuperset(range(24))
            and times.days.issuperset(range(1, 32))
            and times.months.issuperset(range(1, 13))
            and (times.weekdays.issuperset(range(7)) or times.weekdays.issuperset(range(1, 8)))  # Sunday is 0 or 7.
        )

    def next_after(self, moment_ms: int) -> int | None:
        """Return the first run time after ``moment_ms``, or None if there is none."""
        if self._start_ms is not None:
            moment_ms = max(moment_ms, self._start_ms - 1)
        if moment_ms >= self._end_ms:
            return None
        # An `@every` schedule runs at whole multiples of its interval after its start, or after 1970 if it has none.
        if self._every_ms:
            first_ms = self._start_ms or 0
            next_ms: int | None = moment_ms + self._every_ms - (moment_ms - first_ms) % self._every_ms
        else:
            after_s = moment_ms // SECOND_MS
            # Across a daylight saving change, "every 15 minutes" follows elapsed time, and "at 03:00" follows the local
            # clock.
            next_s = (
                self._next_by_elapsed_time(after_s) if self._is_evenly_spaced else self._next_by_wall_clock(after_s)
            )
            next_ms = None if next_s is None else next_s * SECOND_MS
        return None if next_ms is None or next_ms > self._end_ms else next_ms

    def skip_ahead(self, time_ms: int, until_ms: int, count: int) -> tuple[int, int] | None:
        """Skip the oldest overdue runs of an ``@every`` schedule.

        Of the runs after the one at ``time_ms`` and up to ``until_ms``, all but the last ``count`` are skipped. Returns
        the time of the last skipped run and the number of skipped runs. Returns None if there is nothing to skip, or
        for a cron expression, whose runs can only be counted one by one.
        """
        if not self._every_ms:
            return None
        due_runs = (min(until_ms, self._end_ms) - time_ms) // self._every_ms
        skipped = due_runs - count
        return (time_ms + skipped * self._every_ms, skipped) if skipped > 0 else None

    # The methods below use seconds. `wall_s` is a local wall-clock time, counted as if it were UTC.

    def _next_match(self, wall_s: int) -> int | None:
        """Return the first matching local time after ``wall_s``, or None. Clock changes are ignored."""
        try:
            # `_matching_times` is a CronSim iterator, and setting `dt` makes it continue from that time.
            self._matching_times.dt = _EPOCH + timedelta(seconds=wall_s)
            return int((next(self._matching_times) - _EPOCH).total_seconds())
        except StopIteration, OverflowError:
            return None

    def _next_by_wall_clock(self, after_s: int) -> int | None:
        """Return the Unix time of the next run after ``after_s``, for a schedule with fixed local times, or None.

        A local time that occurs twice because of daylight saving time runs only at its first occurrence.
        """
        wall_s = self._next_match(after_s + self._utc_offset(after_s))
        while wall_s is not None:
            next_s = self._first_occurrence(wall_s)
            if next_s > after_s:
                return next_s
            wall_s = self._next_match(wall_s)  # The clocks went back, and this time has already occurred.
        return None

    def _first_occurrence(self, wall_s: int) -> int:
        """Return the Unix time at which the local clock first shows ``wall_s``, a local time in seconds since 1970.

        A daylight saving change may skip that local time. The result is then the moment of the change.
        """
        local = (_EPOCH + timedelta(seconds=wall_s)).replace(tzinfo=self._zone)
        at_s = int(local.timestamp())
        if at_s + self._utc_offset(at_s) == wall_s:
            return at_s
        # The local time was skipped. Converting it with the UTC offset after the change (`fold=1`) gives a moment
        # before the change, and `at_s` lies after the change.
        before_change_s = int(local.replace(fold=1).timestamp())
        return self._find_offset_change(before_change_s, at_s)

    def _next_by_elapsed_time(self, after_s: int) -> int | None:
        """Return the Unix time of the next run after ``after_s``, for a schedule such as "every 15 minutes", or None.

        Such runs stay evenly spaced across daylight saving changes. The next matching local time is converted with the
        current UTC offset. That result is valid only if the offset does not change before the run. Each iteration
        checks one day ahead for a change, and the search restarts from any change that comes before the run.
        """
        while True:
            offset_s = self._utc_offset(after_s + 1)
            wall_s = self._next_match(after_s + offset_s)
            if wall_s is None:
                return None
            next_s, day_later_s = wall_s - offset_s, after_s + 1 + _DAY_S
            if self._utc_offset(day_later_s) == offset_s:
                if next_s <= day_later_s:
                    return next_s
                # The run is more than a day away, and no other lies before it. Jump ahead, but stop two days short,
                # because the offset may have changed by then and moved the run.
                after_s = max(day_later_s, next_s - 2 * _DAY_S)
                continue
            change_s = self._find_offset_change(after_s + 1, day_later_s)
            if next_s < change_s:
                return next_s
            after_s = change_s - 1

    def _utc_offset(self, at_s: int) -> int:
        offset = datetime.fromtimestamp(at_s, self._zone).utcoffset()
        assert offset is not None
        return int(offset.total_seconds())

    def _find_offset_change(self, before_s: int, after_s: int) -> int:
        """Return the first second with a new UTC offset. The offsets at the two given times must differ."""
        offset_s = self._utc_offset(before_s)
        while after_s - before_s > 1:
            middle_s = (before_s + after_s) // 2
            if self._utc_offset(middle_s) == offset_s:
                before_s = middle_s
            else:
                after_s = middle_s
        return after_s


def describe_mistake(expression: str, zone: str, start_ms: int | None = None, end_ms: int | None = None) -> str | None:
    """Explain why a valid schedule will not do what its author probably intended, or return None.

    New schedules with such a mistake are rejected, but existing ones keep running. Raises InvalidRequest if the
    schedule cannot be parsed.
    """
    timetable = get_timetable(expression, zone, start_ms, end_ms)
    fields = expression.split()
    # An expression with six fields starts with the second.
    names = _FIELDS if len(fields) == 5 else ("second", *_FIELDS)
    # Look for a step that exceeds its field's range, such as `*/90` minutes. Forms like `@daily` have no such fields.
    for name, field in zip(names, fields, strict=False) if not fields[0].startswith("@") else ():
        for part in field.split(","):
            mistake = _describe_step_mistake(name, part)
            if mistake is not None:
                return mistake
    if start_ms is not None and end_ms is not None and end_ms < start_ms:
        return (
            f"the schedule ends at {format_local_time(end_ms, zone)}, "
            f"before it starts at {format_local_time(start_ms, zone)}"
        )
    # Search from just before the start, because a run at the start itself counts.
    if timetable.next_after((start_ms or 0) - 1) is None:
        return "the schedule has no run between its start and its end"
    return None


def _describe_step_mistake(name: str, part: str) -> str | None:
    """Return a message if the step in one part of a cron field is larger than its range, or else None.

    For example, ``*/90`` in the minute field does not mean "every 90 minutes". It matches only minute 0. ``name`` is
    the name of the field, and ``part`` is one of its comma-separated items.
    """
    match = _STEP.fullmatch(part)
    if match is None:
        return None
    # The number of values that the field has, and the corresponding unit of `@every`, which may be empty.
    value_count, unit = _SIZES[name]
    first, last, step = (None if text is None else int(text) for text in match.groups())
    lowest = 1 if name in _ONE_BASED_FIELDS else 0
    if first is None:  # `*/step`
        first = lowest
    if last is None:  # `*/step` or `first/step`
        last = lowest + value_count - 1
    if step is None or step <= last - first + 1:
        return None
    advice = f'. To run every {step} {name.partition(" ")[0]}s, use "@every {step}{unit}"' if unit else ""
    if name == "day of the month":  # Such a step is also an idiom that combines the two fields for days.
        advice += '. For the first Monday of a month, write "*" here and "MON#1" as the day of the week'
    return f"{part!r} matches only the {name} {first}, because the step exceeds the range{advice}"


@lru_cache(maxsize=10_000)
def get_timetable(expression: str, zone: str, start_ms: int | None = None, end_ms: int | None = None) -> Timetable:
    """Return the cached timetable of a schedule. Raises InvalidRequest."""
    return Timetable(expression, zone, start_ms, end_ms)


def format_local_time(moment_ms: int, zone: str) -> str:
    """Format a time in a time zone: ``2026-10-25 02:30 CET``. Later times than any run appear as the last one."""
    local = datetime.fromtimestamp(min(moment_ms, _LAST_MS) / SECOND_MS, _load_zone(zone))
    return local.strftime("%Y-%m-%d %H:%M:%S %Z" if local.second else "%Y-%m-%d %H:%M %Z")


def tzdata_version() -> str:
    """Return the version of the time zone database, such as ``2026a``."""
    return str(tzdata.IANA_VERSION)


# ---- Parsing -------------------------------------------------------------------------------------------


def _parse_expression(expression: str, fields: list[str]) -> CronSim:
    """Parse a cron expression. If it is invalid, try each field separately so that the error can name the wrong one."""
    if len(fields) not in (5, 6) or fields[0].startswith("@"):
        raise InvalidRequest.of("expression", expression, SYNTAX_HINT)

    try:
        return CronSim(" ".join(fields), _EPOCH)
    except CronSimError:
        names = _FIELDS if len(fields) == 5 else ("second", *_FIELDS)
        for index, name in enumerate(names):
            single_field = ["*"] * len(fields)
            single_field[index] = fields[index]
            try:
                CronSim(" ".join(single_field), _EPOCH)
            except CronSimError:
                problem = f"{fields[index]!r} is not a valid {name}{_suggest_field(fields[index], name)}"
                raise InvalidRequest.of("expression", expression, problem) from None
        raise InvalidRequest.of("expression", expression, "no date matches it") from None


def _suggest_field(field: str, name: str) -> str:
    """Return advice for an invalid field that uses the syntax of another scheduler, or an empty string."""
    if name == "day of the week" and field.upper().endswith("L"):
        return '. Use a number before L, such as "5L" for the last Friday'
    return '. To wrap a range around, write a list such as "SAT,SUN" or "NOV-DEC,JAN-FEB"' if "-" in field else ""


def _parse_interval_ms(expression: str, fields: list[str]) -> int:
    """Parse the words of an expression such as ``@every 1h30m`` into milliseconds. Raises InvalidRequest."""
    text = "".join(fields[1:]).lower()
    # Each part is a number with a unit, such as "30m". Any text outside the parts makes the interval invalid.
    parts = _PART.findall(text)
    every_ms = sum(int(number) * _UNITS[unit] for number, unit in parts)
    if not parts or _PART.sub("", text) or every_ms % SECOND_MS or not INTERVAL_MS_MIN <= every_ms <= DURATION_MS_MAX:
        rule = 'must be an interval in whole seconds, such as "@every 90s" or "@every 1h30m"'
        if weeks := re.fullmatch(r"(\d{1,4})w(?:eeks?)?", text):
            rule += f'. The largest unit is the day, so write "@every {7 * int(weeks[1])}d"'
        raise InvalidRequest.of("expression", expression, rule)
    return every_ms


def _tzdata() -> Traversable:

    return resources.files("tzdata")


@cache
def _zone_names() -> tuple[str, ...]:
    return tuple(_tzdata().joinpath("zones").read_text("utf-8").split())


@cache
def _load_zone(name: str) -> ZoneInfo:
    """Load a time zone from the ``tzdata`` package, so that nodes do not depend on their system's zone files."""
    if name not in _zone_names():
        suggestion = _suggest_zone(name)
        hint = f". Did you mean {suggestion!r}?" if suggestion else ', such as "Europe/Berlin" or "UTC"'
        raise InvalidRequest.of("tz", name, f"must be an IANA time zone{hint}")

    with _tzdata().joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


def _suggest_zone(name: str) -> str | None:
    """Return the time zone that the user meant by the unknown ``name``, or None unless exactly one zone fits.

    A name that merely looks similar is usually another place or offset (PST and MST, Mumbai and Dubai), and a schedule
    in that zone would run at the wrong hour. So ``name`` may differ only in its case, by a missing region such as
    ``Europe/``, or by one typo if the city's name is long.
    """
    typed = name.strip().lower().replace(" ", "_")
    matches = [zone for zone in _zone_names() if zone.lower() == typed]
    matches = matches or [
        zone for zone in _zone_names() if zone.startswith(_REGIONS) and _is_misspelling(typed, zone.lower())
    ]
    return matches[0] if len(matches) == 1 else None


def _is_misspelling(typed: str, zone: str) -> bool:
    """Return whether ``typed`` is the zone's city alone, or its name with one letter dropped, doubled or swapped.

    Typos count only if the city's name is long. Both arguments must be in lower case.
    """
    city = zone.rpartition("/")[2]
    if typed == city:
        return True
    if len(city) < _CITY_CHARS_MIN or abs(len(typed) - len(zone)) > 1:
        return False
    # A replaced letter does not count, because it often spells another city: Lublin and Dublin.
    # Try each pair of adjacent letters with one of them dropped, with the two swapped, or with one of them doubled.
    return any(
        typed == zone[:at] + typo + zone[at + 2 :]
        for at, (first, second) in enumerate(pairwise(zone))
        for typo in (first, second, second + first, first * 2 + second, first + second * 2)
    )
