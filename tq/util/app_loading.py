"""Lets a client or an app detect how a worker or a command is loading it, without importing the worker."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

LOADING_MODULE: Final[ContextVar[str | None]] = ContextVar("tq_loading_module", default=None)
IS_RELOADING_VARIABLE: Final = "TQ_WORKER_IS_RELOADING"
"""The environment variable that is set in a reloading worker and in its child processes."""
IS_DEV_VARIABLE: Final = "TQ_WORKER_IS_DEV"
"""The environment variable that is set in the worker that ``tq dev`` starts."""
