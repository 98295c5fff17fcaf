"""Converts rates and quotas as people type them to the syntax of the state machine, which must never change."""

from __future__ import annotations

import re
from typing import Final

from tq.model import rates
from tq.util.units import UNIT_SECONDS

_COUNT: Final = r"([1-9][0-9]{0,2}(?:,[0-9]{3})+|[0-9]+(?:_[0-9]+)*)"
_SPELLED: Final = re.compile(rf"{_COUNT} ?(?:/|per ) ?([1-9][0-9]{{0,8}})? ?([a-z]+)(?: burst {_COUNT})?")


def normalize_rate[T](value: T) -> T | str:
    """Convert a spelling such as ``200_000 per minute``. Return any other value unchanged, for the caller to check."""
    if not isinstance(value, str) or rates.split(value) or not (match := _SPELLED.fullmatch(value)):
        return value
    count, unit_count, unit, burst = match.groups()
    if unit not in UNIT_SECONDS:
        return value
    period = rates.format_period(int(unit_count or 1) * round(UNIT_SECONDS[unit] * 1000))
    return re.sub("[_,]", "", f"{count}/{period}" + (f" burst {burst}" if burst else ""))
