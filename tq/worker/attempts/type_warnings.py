"""Limits warnings about an app's code to one per task type."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


class TypeWarnings:
    """Logs each event once per task type, with its hint."""

    def __init__(self, hints: Mapping[str, str], log_event: Callable[[str, dict[str, Any]], None]) -> None:
        self._hints = hints
        self._log_event = log_event
        self._warned: set[tuple[str, str]] = set()

    def warn(self, event: str, type_: str, id: bytes, **fields: Any) -> None:
        if (event, type_) not in self._warned:
            self._warned.add((event, type_))
            self._log_event(event, {"type": type_, "id": id.hex(), **fields, "hint": self._hints[event]})
