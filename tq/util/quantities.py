"""Human-readable counts and sizes."""

from __future__ import annotations

from typing import Final

_BYTE_UNITS: Final = ("KiB", "MiB", "GiB", "TiB")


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
