"""Detects a debugger, whose breakpoints can stop all of a worker's threads."""

from __future__ import annotations

import sys


def has_debugger() -> bool:
    """Return whether a debugger has registered with ``sys.monitoring``."""
    return sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID) is not None
