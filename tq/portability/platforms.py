"""Identifies the operating system."""

from __future__ import annotations

import sys
from typing import Final

IS_LINUX: Final = sys.platform == "linux"
IS_MACOS: Final = sys.platform == "darwin"
IS_WINDOWS: Final = sys.platform == "win32"


class UnsupportedPlatform(RuntimeError):
    """The requested part of tq does not run on this operating system."""


def require_unix(feature: str) -> None:
    """Raise UnsupportedPlatform on Windows. Call this before importing the modules that implement ``feature``."""
    if IS_WINDOWS:
        raise UnsupportedPlatform(
            f"{feature} does not run on Windows, because brokers and workers need Linux or macOS. Run it in WSL 2 "
            "(`wsl --install`) or in a container. Programs on Windows can still submit tasks and read their results"
        )
