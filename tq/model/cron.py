"""When a schedule is due: a cron expression in a time zone, or a period.

Theory. ``cronsim`` knows which times of day an expression means; it is asked as if clocks were never changed. What a
change of clocks makes of them is decided here, by three rules:

- A time that is skipped runs once, right after the gap.
- A time that happens twice runs once, the first time.
- Where minute or hour begin with ``*``, and with ``@every``, elapsed time counts:
  every quarter of an hour is that on all days.

Zones come from the package ``tzdata`` alone, so nodes agree whatever their machines have installed. Its version may
differ between nodes; so only a leader decides by it, and the log has what came of that
(``tq/broker/leader/services/tick_crons.py``).

Most programs that import this have no schedules, so what it stands on is loaded when it is first needed.

Rejected: cronsim's own handling of zones (other rules for expressions with seconds; wrong where clocks are changed by
half an hour); croniter (runs 02:30 twice on the day of 25 hours, and has no types).
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from functools import cache, lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from tq.errors import InvalidRequest
from tq.limits import DAY_MS, DURATION_MS_MAX, SECOND_MS

if TYPE_CHECKING:
    from importlib.resources.abc import Traversable
    from zoneinfo import ZoneInfo

    from cronsim import CronSim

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

_EPOCH: Final = datetime(1970, 1, 1)  # as the clocks on the wall
_LAST_MS: Final = (datetime(9999, 1, 1) - _EPOCH) // timedelta(milliseconds=1)
"""No schedule goes on behind this: ``datetime`` ends with that year."""
_DAY_S: Final = DAY_MS // SECOND_MS
_FIELDS: Final = ("minute", "hour", "day of the month", "month", "day of the week")
_SIZES: Final = {
    "second": (60, "s"), "minute": (60, "m"), "hour": (24, "h"), "day of the month": (31, "d"), "month": (12, ""), "day of the week": (7, ""),
}  # fmt: skip
"""How many values each has, and what ``@every`` calls it."""
_ONE_BASED_FIELDS: Final = ("day of the month", "month")
_STEP: Final = re.compile(r"(?:\*|(\d+)(?:-(\d+))?)/(\d+)")
_UNITS: Final = {"ms": 1, "s": SECOND_MS, "m": 60 * SECOND_MS, "h": 3_600 * SECOND_MS, "d": DAY_MS}
_REGIONS: Final = ("Africa/", "America/", "Asia/", "Atlantic/", "Australia/", "Europe/", "Indian/", "Pacific/")
_CITY_CHARS_MIN: Final = 6
_PART: Final = re.compile(r"(\d+)(ms|s|m|h|d)")


class Timetable:
    """The times of a schedule. Moments are Unix time in ms, whole seconds."""

    def __init__(self, expression: str, zone: str, start_ms: int | None = None, end_ms: int | None = None) -> None:
        """``start_ms``, ``end_ms``: the first and the last moment that may be one. Raises InvalidRequest."""
        self._zone = _load_zone(zone)
        self._start_ms = start_ms
        self._end_ms = _LAST_MS if end_ms is None else min(end_ms, _LAST_MS)
        words = ALIASES.get(expression.strip().lower(), expression).split()
        self._every_ms = _parse_interval_ms(expression, words) if words[:1] == ["@every"] else 0
        if not self._every_ms:
            self._sim = _parse_expression(expression, words)
            self._uses_elapsed_time = any(field.startswith("*") for field in words[-5:-3])
            if self._next_match(0) is None:
                raise InvalidRequest.of("expression", expression, "no date matches it")

    def next_after(self, moment_ms: int) -> int | None:
        """The first time behind this moment; None: there is none any more."""
        if self._start_ms is not None:
            moment_ms = max(moment_ms, self._start_ms - 1)
        if moment_ms >= self._end_ms:
            return None
        if self._every_ms:
            first_ms = self._start_ms or 0
            found: int | None = moment_ms + self._every_ms - (moment_ms - first_ms) % self._every_ms
        else:
            after_s = moment_ms // SECOND_MS
            found_s = (
                self._next_by_elapsed_time(after_s) if self._uses_elapsed_time else self._next_by_wall_clock(after_s)
            )
            found = None if found_s is None else found_s * SECOND_MS
        return None if found is None or found > self._end_ms else found

    def skip_ahead(self, time_ms: int, until_ms: int, count: int) -> tuple[int, int] | None:
        """From one of its times to the last but ``count`` until then, and how many that passes over. None: there are
        not so many, or they can only be counted one by one."""
        passed = (min(until_ms, self._end_ms) - time_ms) // self._every_ms - count if self._every_ms else 0
        return (time_ms + passed * self._every_ms, passed) if passed > 0 else None

    # ---- in seconds: moments, and what the clock on the wall shows as if it were UTC ------------------------

    def _next_match(self, wall_s: int) -> int | None:
        """The next that the expression means."""
        try:
            self._sim.dt = _EPOCH + timedelta(seconds=wall_s)
            return int((next(self._sim) - _EPOCH).total_seconds())
        except (StopIteration, OverflowError):
            return None

    def _next_by_wall_clock(self, after_s: int) -> int | None:
        wall_s = self._next_match(after_s + self._utc_offset(after_s))
        while wall_s is not None:
            found_s = self._first_occurrence(wall_s)
            if found_s > after_s:
                return found_s
            wall_s = self._next_match(wall_s)  # it has been, an hour ago
        return None

    def _first_occurrence(self, wall_s: int) -> int:
        """When the clock shows this for the first time; if it never does, the end of the gap."""
        shown = (_EPOCH + timedelta(seconds=wall_s)).replace(tzinfo=self._zone)
        at_s = int(shown.timestamp())
        if at_s + self._utc_offset(at_s) == wall_s:
            return at_s
        return self._find_offset_change(int(shown.replace(fold=1).timestamp()), at_s)

    def _next_by_elapsed_time(self, after_s: int) -> int | None:
        """Look until the clocks are changed, and then anew."""
        while True:
            offset_s = self._utc_offset(after_s + 1)
            wall_s = self._next_match(after_s + offset_s)
            if wall_s is None:
                return None
            found_s, day_s = wall_s - offset_s, after_s + 1 + _DAY_S
            if self._utc_offset(day_s) == offset_s:
                if found_s <= day_s:
                    return found_s
                after_s = max(day_s, found_s - 2 * _DAY_S)  # nothing is between
                continue
            change_s = self._find_offset_change(after_s + 1, day_s)
            if found_s < change_s:
                return found_s
            after_s = change_s - 1

    def _utc_offset(self, at_s: int) -> int:
        offset = datetime.fromtimestamp(at_s, self._zone).utcoffset()
        assert offset is not None
        return int(offset.total_seconds())

    def _find_offset_change(self, before_s: int, after_s: int) -> int:
        """The first moment with another offset than ``before_s``; ``after_s`` has one."""
        offset_s = self._utc_offset(before_s)
        while after_s - before_s > 1:
            middle_s = (before_s + after_s) // 2
            if self._utc_offset(middle_s) == offset_s:
                before_s = middle_s
            else:
                after_s = middle_s
        return after_s


def describe_mistake(expression: str, zone: str, start_ms: int | None = None, end_ms: int | None = None) -> str | None:
    """Why a schedule does not do what it says, though it can be read. One that is there runs on as it did; no other one
    is made. Raises InvalidRequest."""
    found = get_timetable(expression, zone, start_ms, end_ms)
    words = expression.split()
    names = _FIELDS if len(words) == 5 else ("second", *_FIELDS)
    for name, word in zip(names, words, strict=False) if not words[0].startswith("@") else ():
        for part in word.split(","):
            fault = _describe_step_mistake(name, part)
            if fault is not None:
                return fault
    if start_ms is not None and end_ms is not None and end_ms < start_ms:
        return f"the schedule ends at {format_local_time(end_ms, zone)}, before it starts at {format_local_time(start_ms, zone)}"
    if found.next_after((start_ms or 0) - 1) is None:
        return "the schedule has no run between its start and its end"
    return None


def _describe_step_mistake(name: str, part: str) -> str | None:
    """``*/90`` of a field that begins again at 60 is its first value alone."""
    found = _STEP.fullmatch(part)
    if found is None:
        return None
    size, unit = _SIZES[name]
    first, last, step = (None if text is None else int(text) for text in found.groups())
    span = size if first is None else size - first if last is None else last - first + 1
    if step is None or step <= span:
        return None
    every = f'. To run every {step} {name.partition(" ")[0]}s, use "@every {step}{unit}"' if unit else ""
    return f"{part!r} matches only the {name} {(first or 0) + (name in _ONE_BASED_FIELDS)}, because the step exceeds the range{every}"


@lru_cache(maxsize=10_000)
def get_timetable(expression: str, zone: str, start_ms: int | None = None, end_ms: int | None = None) -> Timetable:
    """Raises InvalidRequest."""
    return Timetable(expression, zone, start_ms, end_ms)


def format_local_time(moment_ms: int, zone: str) -> str:
    """As the clocks there have it: ``2026-10-25 02:30 CET``."""
    shown = datetime.fromtimestamp(moment_ms / SECOND_MS, _load_zone(zone))
    return shown.strftime("%Y-%m-%d %H:%M:%S %Z" if shown.second else "%Y-%m-%d %H:%M %Z")


def tzdata_version() -> str:
    """As ``2026a``."""
    import tzdata

    return str(tzdata.IANA_VERSION)


# ---- reading --------------------------------------------------------------------------------------------


def _parse_expression(expression: str, words: list[str]) -> CronSim:
    if len(words) not in (5, 6) or words[0].startswith("@"):
        raise InvalidRequest.of("expression", expression, SYNTAX_HINT)
    from cronsim import CronSim, CronSimError

    try:
        return CronSim(" ".join(words), _EPOCH)
    except CronSimError:
        names = _FIELDS if len(words) == 5 else ("second", *_FIELDS)
        for place, name in enumerate(names):
            alone = ["*"] * len(words)
            alone[place] = words[place]
            try:
                CronSim(" ".join(alone), _EPOCH)
            except CronSimError:
                raise InvalidRequest.of("expression", expression, f"{words[place]!r} is not a valid {name}") from None
        raise InvalidRequest.of("expression", expression, "no date matches it") from None


def _parse_interval_ms(expression: str, words: list[str]) -> int:
    text = "".join(words[1:]).lower()
    parts = _PART.findall(text)
    every_ms = sum(int(number) * _UNITS[unit] for number, unit in parts)
    if not parts or _PART.sub("", text) or every_ms % SECOND_MS or not INTERVAL_MS_MIN <= every_ms <= DURATION_MS_MAX:
        raise InvalidRequest.of(
            "expression", expression, 'must be an interval in whole seconds, such as "@every 90s" or "@every 1h30m"'
        )
    return every_ms


def _tzdata() -> Traversable:
    from importlib import resources

    return resources.files("tzdata")


@cache
def _zone_names() -> tuple[str, ...]:
    return tuple(_tzdata().joinpath("zones").read_text("utf-8").split())


@cache
def _load_zone(name: str) -> ZoneInfo:
    if name not in _zone_names():
        meant = _suggest_zone(name)
        hint = f". Did you mean {meant!r}?" if meant else ', such as "Europe/Berlin" or "UTC"'
        raise InvalidRequest.of("tz", name, f"must be an IANA time zone{hint}")
    from zoneinfo import ZoneInfo

    with _tzdata().joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


def _suggest_zone(name: str) -> str | None:
    """Return the only zone of which ``name`` is a misspelling, or None.

    A name that merely looks similar is usually another place or offset (PST and MST, Mumbai and Dubai), and a schedule
    in that zone would run at the wrong hour. Only the case, the region or one slip in a long city name may differ.
    """
    typed = name.strip().lower().replace(" ", "_")
    found = [zone for zone in _zone_names() if zone.lower() == typed]
    found = found or [
        zone for zone in _zone_names() if zone.startswith(_REGIONS) and _is_misspelling(typed, zone.lower())
    ]
    return found[0] if len(found) == 1 else None


def _is_misspelling(typed: str, zone: str) -> bool:
    city = zone.rpartition("/")[2]
    if typed == city:
        return True
    if len(city) < _CITY_CHARS_MIN or abs(len(typed) - len(zone)) > 1:
        return False
    # A replaced letter does not count, because it often spells another city: Lublin and Dublin.
    return any(
        typed == zone[:at] + slip + zone[at + 2 :]
        for at, (first, second) in enumerate(pairwise(zone))
        for slip in (first, second, second + first, first * 2 + second, first + second * 2)
    )
