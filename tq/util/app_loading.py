"""Lets a client detect that it is being used while a worker or a command imports the app."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

LOADING_MODULE: Final[ContextVar[str | None]] = ContextVar("tq_loading_module", default=None)
