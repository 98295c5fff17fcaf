"""Identifies the operating system."""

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


def require_64_bits(feature: str) -> None:
    """Raise UnsupportedPlatform in a 32-bit process. Call this before ``feature`` writes a broker's files."""
    if sys.maxsize < 1 << 32:
        raise UnsupportedPlatform(
            f"{feature} does not run on a 32-bit Python, because the broker's store has a 64-bit layout. Use a 64-bit "
            "system and Python, or run the broker on another machine. Clients and workers here can connect to it"
        )
