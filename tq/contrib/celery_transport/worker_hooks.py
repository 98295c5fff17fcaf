"""Hooks into Celery's worker, to find out which task types it can run and to stop running tasks."""

import logging
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

lazy from celery import current_task
lazy from celery.worker.consumer import Consumer

from tq import limits
from tq.client.models import CancelRequest
from tq.contrib.celery_transport.messages import PLAIN_MESSAGE_TYPE

REVOKE_GRACE_S: Final = limits.DAY_MS / 1000
"""The longest grace period. Like Celery's ``revoke``, it keeps a task from starting but lets a running one finish."""

ACTIVE_REQUESTS: Final[WeakValueDictionary[str, Any]] = WeakValueDictionary()
"""Celery's requests (``request.py``) in this worker, by tq task ID."""

log = logging.getLogger("tq.contrib.under_celery.worker")  # logging configurations use this name


def list_runnable_types(worker: Any) -> Sequence[str]:
    """Return the tq task types that a consumer may claim. ``worker`` is its Celery worker, or None if it has none.

    Any consumer can take messages that are not Celery tasks (``PLAIN_MESSAGE_TYPE``). A worker can also take the tasks
    that its app defines. During a deployment, a task of a new type therefore stays queued until a worker has its code.
    With other brokers, an old worker would receive the task and discard it.
    """
    return [PLAIN_MESSAGE_TYPE] if worker is None else [PLAIN_MESSAGE_TYPE, *sorted(worker.app.tasks)]


def find_worker(callback: Callable[..., object]) -> Any:
    """Return the Celery worker's consumer that owns a kombu callback, or None if the callback belongs to other code.

    The callback is a bound method of a kombu ``Consumer``, which has no direct reference to Celery. However, a Celery
    worker sets that object's ``on_decode_error`` to one of its own bound methods, which reveals the worker. kombu's
    ``ConsumerMixin`` does the same, so a custom consumer whose ``app`` is a Celery app also receives that app's tasks.
    """
    kombu_consumer = getattr(callback, "__self__", None)
    owner = getattr(getattr(kombu_consumer, "on_decode_error", None), "__self__", None)
    return owner if hasattr(getattr(owner, "app", None), "tasks") else None


def is_celery_consumer(worker: object) -> bool:
    """Return whether ``worker`` is Celery's own task consumer, and not a custom consumer or an event receiver."""
    if "celery.worker.consumer" not in sys.modules:
        return False

    return isinstance(worker, Consumer)


def is_in_task() -> bool:
    """Return whether this thread is running a Celery task in a worker, rather than a direct or eager call.

    Callers use this during a broker outage. A task can wait for the brokers to return, but a web request should fail
    quickly.
    """
    if "celery" not in sys.modules:
        return False

    return bool(current_task) and not (current_task.request.called_directly or current_task.request.is_eager)


def is_revocation(grace_s: float) -> bool:
    """Return whether a cancellation with this grace period comes from ``revoke``, and lets a running task finish."""
    # A new leader announces only the remainder of the grace period.
    return grace_s > REVOKE_GRACE_S / 2


def stop_tasks(cancellations: list[CancelRequest]) -> None:
    """Terminate the Celery tasks that this worker is running and that were cancelled in tq, such as with ``tq cancel``.

    This uses Celery's ``revoke``. Each call gets its own thread, because ``revoke`` sends requests to the broker.
    """
    for cancellation in cancellations:
        request = ACTIVE_REQUESTS.get(cancellation.id)
        if request is None:
            continue
        request.is_cancelled_in_tq = True
        if not is_revocation(cancellation.grace):
            arguments = {"terminate": True, "destination": [request.hostname]}
            threading.Thread(
                target=request.app.control.revoke, args=(request.id,), kwargs=arguments, daemon=True
            ).start()
