"""Probes every capability when a worker or one of its child processes starts."""

import sys
from typing import Final

from tq.runtime import (
    asyncio_tasks,
    coroutine_stacks,
    dropped_objects,
    lock_waits,
    task_variables,
    trio_order,
    trio_scopes,
)
from tq.runtime.capability import Warn

CAPABILITIES: Final = (
    lock_waits.LOCK_WAITS,
    dropped_objects.UNAWAITED,
    coroutine_stacks.JOINS,
    trio_order.TASK_ORDER,
    trio_order.TIMER_ORDER,
    trio_scopes.CANCEL_SCOPES,
    asyncio_tasks.ANYIO_SCOPES,
    task_variables.TRIO_TASK,
)
"""Every capability, after those that its probe uses."""


def probe_capabilities(warn: Warn) -> None:
    """Run the probes that have not run yet, and call ``warn`` for each capability that is missing."""
    for capability in CAPABILITIES:
        if capability.library is None or capability.library in sys.modules:
            capability.is_available(warn)
