"""Detects a debugger, whose breakpoints can stop all of a worker's threads."""

from __future__ import annotations

import sys


def has_debugger() -> bool:
    """Return whether a debugger has registered with ``sys.monitoring``, which exists since Python 3.12."""
    monitoring = getattr(sys, "monitoring", None)
    return monitoring is not None and monitoring.get_tool(monitoring.DEBUGGER_ID) is not None
