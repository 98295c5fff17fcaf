"""Human-readable counts, sizes and durations."""

from typing import Final

_BYTE_UNITS: Final = ("KiB", "MiB", "GiB", "TiB")
_TIME_UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"))


def pluralize(count: int, noun: str, plural: str | None = None) -> str:
    """Format a count with its noun: ``1 task``, ``1,200 tasks``. Pass ``plural`` for nouns that do not just add "s"."""
    return f"{count:,} {noun if count == 1 else plural or noun + 's'}"


def format_bytes(size: float) -> str:
    """Format a size in the largest binary unit that it fills: ``512 bytes``, ``1.5 MiB``."""
    if size < 1024:
        return pluralize(round(size), "byte")
    for unit in _BYTE_UNITS:
        size /= 1024
        if size < 1024 or unit == _BYTE_UNITS[-1]:
            break
    return f"{size:,.1f} {unit}"


def format_ms(duration_ms: int) -> str:
    """Format a duration with its two largest units: ``3 d 4 h``, ``2 min 30 s``, ``1.5 s`` or ``20 ms``."""
    if duration_ms < 1_000:
        return f"{duration_ms} ms"
    if duration_ms < 10_000:
        return f"{duration_ms / 1000:.1f}".removesuffix(".0") + " s"
    largest = next(index for index, (unit_ms, _name) in enumerate(_TIME_UNITS) if duration_ms >= unit_ms)
    parts = []
    for unit_ms, name in _TIME_UNITS[largest : largest + 2]:
        count, duration_ms = divmod(duration_ms, unit_ms)
        if count:
            parts.append(f"{count} {name}")
    return " ".join(parts)
