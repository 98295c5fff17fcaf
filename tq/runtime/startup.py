"""Probes every capability when a worker or one of its child processes starts."""

from __future__ import annotations

import sys
from typing import Final

from tq.runtime import (
    asyncio_loop,
    asyncio_tasks,
    asyncio_timers,
    coroutine_stacks,
    dropped_objects,
    exit_hooks,
    frames,
    instances,
    lock_waits,
    process_config,
    standard_locks,
    task_variables,
    thread_interrupt,
    trio_order,
    trio_scopes,
)
from tq.runtime.capability import Warn

CAPABILITIES: Final = (
    frames.THREAD_STACKS,
    frames.POOL_JOBS,
    thread_interrupt.INJECTION,
    standard_locks.STANDARD_LOCKS,
    lock_waits.LOCK_WAITS,
    dropped_objects.UNAWAITED,
    coroutine_stacks.COROUTINE_STACKS,
    coroutine_stacks.JOINS,
    trio_order.TASK_ORDER,
    trio_order.TIMER_ORDER,
    trio_scopes.CANCEL_SCOPES,
    asyncio_loop.READY_CALLBACKS,
    asyncio_loop.LOOP_HIDING,
    asyncio_tasks.ANYIO_SCOPES,
    asyncio_tasks.WAITERS,
    asyncio_tasks.AWAITED_FUTURES,
    asyncio_tasks.RETRIEVAL,
    asyncio_timers.TIMER_HEAP,
    asyncio_timers.SLEEPS,
    asyncio_timers.TIMEOUT_TARGETS,
    task_variables.TRIO_TASK,
    task_variables.ASYNCIO_TASK,
    exit_hooks.EARLY_EXIT_HOOKS,
    process_config.PROCESS_CONFIG,
    instances.INSTANCES,
)
"""Every capability, after those that its probe uses."""


def probe_capabilities(warn: Warn) -> None:
    """Run the probes that have not run yet, and call ``warn`` for each capability that is missing."""
    for capability in CAPABILITIES:
        if capability.library is None or capability.library in sys.modules:
            capability.is_available(warn)
