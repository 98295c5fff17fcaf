"""What the hooks for ``logging`` and structlog share."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Mapping
from typing import Any

from tq import logs

Keep = Callable[[Mapping[str, Any]], None]


class Listener:
    """The callbacks that were passed to ``hear``."""

    admit: logs.Heard
    keep: Keep


def is_standard(stream: object) -> bool:
    """Return whether ``stream`` is standard output or standard error."""
    return stream is not None and stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)


def report_failure(error: Exception) -> None:
    """Log that a log call raised. The line and the error's message are omitted, because neither has been redacted."""
    calls = [*traceback.extract_stack()[:-2], *traceback.extract_tb(error.__traceback__)]
    stack = "\n".join(f'  File "{call.filename}", line {call.lineno}, in {call.name}' for call in calls)
    event = "a log call failed, so its line was dropped"
    logs.write({"level": "error", "event": event, "error": type(error).__name__, "stack": stack})
