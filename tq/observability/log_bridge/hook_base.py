"""The worker's callbacks and the console check, which the hooks for ``logging`` and for structlog share."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Mapping
from typing import Any

from tq.observability import log_setup

Keep = Callable[[Mapping[str, Any]], None]


class WorkerCallbacks:
    """The callbacks through which the worker rate-limits log lines and collects them for a failed task's error."""

    passes_rate_limit: log_setup.LineFilter
    keep_for_error: Keep


def is_standard_stream(stream: object) -> bool:
    """Return whether ``stream`` is standard output or standard error, and not a buffer that captures one of them."""
    if stream is None or isinstance(stream, io.StringIO):
        return False
    standard = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    if isinstance(stream, (io.RawIOBase, io.BufferedIOBase)):
        return any(stream is getattr(candidate, "buffer", None) for candidate in standard)
    return stream in standard
