"""Lets a test broker redirect the apps that its tasks use."""

from collections.abc import Callable
from typing import Any, Final

REDIRECT_HOOKS: Final[list[Callable[[Any], None]]] = []
"""Each is called with an ``App`` that is about to use its real brokers, and may replace the app's client."""
