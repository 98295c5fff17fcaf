"""Browser settings for tests of the web UI."""

from __future__ import annotations

BROWSER_FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
"""Flags that stop the browser from making its own network requests."""
