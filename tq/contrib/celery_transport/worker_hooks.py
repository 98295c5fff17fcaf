"""What Celery's worker knows of its tasks besides the messages: which there are, and how to stop one."""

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
"""Grace, the longest one, of a task that shall not begin, but may end if it has begun: as Celery's revoke has it."""

ACTIVE_REQUESTS: Final[WeakValueDictionary[str, Any]] = WeakValueDictionary()
"""Requests of Celery's (``request.py``) by the id of their task in tq."""

log = logging.getLogger("tq.contrib.under_celery.worker")  # logging configurations use this name


def list_runnable_types(worker: Any) -> Sequence[str]:
    """What it can run. A task that no worker knows yet, during a deploy, waits for one that
    does; Celery alone would throw it away."""
    return [PLAIN_MESSAGE_TYPE] if worker is None else [PLAIN_MESSAGE_TYPE, *sorted(worker.app.tasks)]


def find_worker(callback: Callable[..., object]) -> Any:
    """The part of Celery's worker that consumes by this callback of kombu's; None: it is somebody else's."""
    consumer = getattr(callback, "__self__", None)
    owner = getattr(getattr(consumer, "on_decode_error", None), "__self__", None)
    return owner if hasattr(owner, "app") else None


def is_in_task() -> bool:
    """Whether a task runs in this thread: it can wait for brokers that come back. A web request cannot."""
    if "celery" not in sys.modules:
        return False
    from celery import current_task

    return bool(current_task) and not (current_task.request.called_directly or current_task.request.is_eager)


def install_worker_hooks() -> None:
    """Have tasks run by our kind of request; one that a task names is made ours, too."""
    if "celery.worker" in sys.modules:
        from celery.worker import strategy

        from tq.contrib.celery_transport import scheduled_runs
        from tq.contrib.celery_transport.request import create_request_cls

        strategy.create_request_cls = create_request_cls
        scheduled_runs.install()


def stop_tasks(asked: list[CancelRequest]) -> None:
    """`tq cancel` of what runs here: by Celery's own control, from another thread,
    because that speaks with the broker."""
    for one in asked:
        request = ACTIVE_REQUESTS.get(one.id)
        if request is not None and one.grace < REVOKE_GRACE_S:
            arguments = {"terminate": True, "destination": [request.hostname]}
            threading.Thread(
                target=request.app.control.revoke, args=(request.id,), kwargs=arguments, daemon=True
            ).start()
