"""The name, queues and details with which a worker registers by default."""

from __future__ import annotations

import os
import platform
from typing import Any, Final

from tq import limits
from tq.worker.process_state.usage import versions

QUEUE_DEFAULT: Final = "default"


def default_queues(app: object | None) -> list[str]:
    """Return the queues that the app's tasks declare. Bare ``Handlers`` declare none, so they get the default queue."""
    return list(getattr(app, "queues", ())) or [QUEUE_DEFAULT]


def generate_name(random_hex: str) -> str:
    """Return a worker name of the form ``host-pid-random``."""
    suffix = f"-{os.getpid()}-{random_hex}"
    return platform.node()[: limits.NAME_CHARS_MAX - len(suffix)] + suffix


def describe_process(slots: int) -> dict[str, Any]:
    host, python = platform.node()[:200], platform.python_version()
    return {"host": host, "pid": os.getpid(), **versions(), "python": python, "slots": slots}
