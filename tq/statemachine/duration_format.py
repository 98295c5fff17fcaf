"""Human-readable durations for explanations and error messages."""

from __future__ import annotations

from typing import Final

_UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"))


def format_duration(duration_ms: int) -> str:
    """Format a duration with its two largest units: ``3 d 4 h``, ``2 min 30 s``, ``1.5 s`` or ``20 ms``."""
    if duration_ms < 1_000:
        return f"{duration_ms} ms"
    if duration_ms < 10_000:
        return f"{duration_ms / 1000:.1f}".removesuffix(".0") + " s"
    largest = next(index for index, (unit_ms, _name) in enumerate(_UNITS) if duration_ms >= unit_ms)
    parts = []
    for unit_ms, name in _UNITS[largest : largest + 2]:
        count, duration_ms = divmod(duration_ms, unit_ms)
        if count:
            parts.append(f"{count} {name}")
    return " ".join(parts)
