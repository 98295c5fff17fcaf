"""Hooks into Celery's worker, to find out which task types it can run and to stop running tasks."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

from tq import limits
from tq.client.models import CancelRequest
from tq.contrib.celery_transport.messages import PLAIN_MESSAGE_TYPE

REVOKE_GRACE_S: Final = limits.DAY_MS / 1000
"""The longest grace period. Like Celery's ``revoke``, it keeps a task from starting but lets a running one finish."""

ACTIVE_REQUESTS: Final[WeakValueDictionary[str, Any]] = WeakValueDictionary()
"""Celery's requests (``request.py``) in this worker, by tq task ID."""

log = logging.getLogger("tq.contrib.under_celery.worker")  # logging configurations use this name


def list_runnable_types(worker: Any) -> Sequence[str]:
    """Return the task types that a worker can run.

    During a deployment, a task of a new type waits for a worker that has it. With other brokers, Celery discards it.
    """
    return [PLAIN_MESSAGE_TYPE] if worker is None else [PLAIN_MESSAGE_TYPE, *sorted(worker.app.tasks)]


def find_worker(callback: Callable[..., object]) -> Any:
    """Return the Celery worker's consumer that owns a kombu callback, or None if the callback belongs to other code.

    The callback is a bound method of a kombu ``Consumer``, which has no direct reference to Celery. However, a Celery
    worker sets that object's ``on_decode_error`` to one of its own bound methods, which reveals the worker.
    """
    kombu_consumer = getattr(callback, "__self__", None)
    owner = getattr(getattr(kombu_consumer, "on_decode_error", None), "__self__", None)
    return owner if hasattr(owner, "app") else None


def is_in_task() -> bool:
    """Return whether this thread is running a task. Unlike a web request, a task can wait for brokers."""
    if "celery" not in sys.modules:
        return False
    from celery import current_task

    return bool(current_task) and not (current_task.request.called_directly or current_task.request.is_eager)


def install_worker_hooks() -> None:
    """In a Celery worker, make all tasks use tq's ``Request`` class, including tasks that have their own."""
    if "celery.worker" in sys.modules:
        from celery.worker import strategy

        from tq.contrib.celery_transport import scheduled_runs
        from tq.contrib.celery_transport.request import create_request_cls

        strategy.create_request_cls = create_request_cls
        scheduled_runs.install()


def stop_tasks(cancellations: list[CancelRequest]) -> None:
    """Terminate the running tasks that ``tq cancel`` has named, using Celery's ``revoke``.

    Each call gets its own thread, because ``revoke`` sends requests to the broker.
    """
    for cancellation in cancellations:
        request = ACTIVE_REQUESTS.get(cancellation.id)
        # Celery's own `revoke` cancels with the longest grace period, because it lets a running task finish.
        if request is not None and cancellation.grace < REVOKE_GRACE_S:
            arguments = {"terminate": True, "destination": [request.hostname]}
            threading.Thread(
                target=request.app.control.revoke, args=(request.id,), kwargs=arguments, daemon=True
            ).start()
