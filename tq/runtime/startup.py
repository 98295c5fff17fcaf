"""Probes every capability when a worker or one of its child processes starts."""

from __future__ import annotations

from typing import Final

from tq.runtime import trio_order
from tq.runtime.capability import Warn

CAPABILITIES: Final = (
    trio_order.TASK_ORDER,
    trio_order.TIMER_ORDER,
)


def probe_capabilities(warn: Warn) -> None:
    """Run the probes that have not run yet, and call ``warn`` for each capability that is missing."""
    for capability in CAPABILITIES:
        capability.is_available(warn)
