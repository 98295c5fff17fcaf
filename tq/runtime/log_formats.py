"""Reads the format string of a ``logging.Formatter``."""

from __future__ import annotations

import logging
from typing import Final

from tq.runtime.capability import Capability


def format_of(formatter: logging.Formatter) -> str | None:
    """Return the formatter's format string, or None if it is unknown.

    This never runs a probe, because it is called while ``logging`` holds a lock.
    """
    return _format_of(formatter) if LOG_FORMATS.result is not False else None


def _format_of(formatter: logging.Formatter) -> str | None:
    return getattr(formatter, "_fmt", None)


LOG_FORMATS: Final = Capability(
    "read the format of a log handler",
    "A console handler with the default format of `basicConfig` keeps that format instead of the worker's.",
    lambda: _format_of(logging.Formatter(logging.BASIC_FORMAT)) == logging.BASIC_FORMAT,
)
