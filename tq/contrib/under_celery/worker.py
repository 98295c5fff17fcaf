"""What Celery's worker knows of its tasks besides the messages: which there are, and how to stop one. And what its
remote control asks of tasks that are in no worker yet."""

from __future__ import annotations

import logging
import sys
import threading
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final
from weakref import WeakValueDictionary

from kombu.serialization import loads

from tq import limits
from tq.client.blocking import Client
from tq.client.models import CancelRequest
from tq.contrib.under_celery.messages import MESSAGE, RUN_BITS, id_of, text_of
from tq.errors import PermissionDenied

ENDLESS: Final = limits.DAY_MS / 1000
"""Grace, the longest one, of a task that shall not begin, but may end if it has begun: as Celery's revoke has it."""
RUN_DIGITS: Final = RUN_BITS // 4

RUNNING: Final[WeakValueDictionary[str, Any]] = WeakValueDictionary()
"""Requests of Celery's (``request.py``) by the id of their task in tq."""

log = logging.getLogger(__name__)


def runnable_types(worker: Any) -> Sequence[str]:
    """What it can run. A task that no worker knows yet, during a deploy, waits for one that
    does; Celery alone would throw it away."""
    return [MESSAGE] if worker is None else [MESSAGE, *sorted(worker.app.tasks)]


def worker_of(callback: Callable[..., object]) -> Any:
    """The part of Celery's worker that consumes by this callback of kombu's; None: it is somebody else's."""
    consumer = getattr(callback, "__self__", None)
    owner = getattr(getattr(consumer, "on_decode_error", None), "__self__", None)
    return owner if hasattr(owner, "app") else None


def runs_task() -> bool:
    """Whether a task runs in this thread: it can wait for brokers that come back. A web request cannot."""
    if "celery" not in sys.modules:
        return False
    from celery import current_task

    return bool(current_task) and not (current_task.request.called_directly or current_task.request.is_eager)


def enter_worker() -> None:
    """Have tasks run by our kind of request; one that a task names is made ours, too."""
    if "celery.worker" in sys.modules:
        from celery.worker import strategy

        from tq.contrib.under_celery import scheduled_runs
        from tq.contrib.under_celery.request import create_request_cls

        strategy.create_request_cls = create_request_cls
        scheduled_runs.install()


def stop_tasks(asked: list[CancelRequest]) -> None:
    """`tq cancel` of what runs here: by Celery's own control, from another thread,
    because that speaks with the broker."""
    for one in asked:
        request = RUNNING.get(one.id)
        if request is not None and one.grace < ENDLESS:
            arguments = {"terminate": True, "destination": [request.hostname]}
            threading.Thread(
                target=request.app.control.revoke, args=(request.id,), kwargs=arguments, daemon=True
            ).start()


def revoke_waiting(client: Client, exchange: str, message: Mapping[str, Any]) -> None:
    """Workers remember for a while what was revoked, until they are restarted. What waits in
    the broker is cancelled there, for good."""
    if not exchange.endswith(".pidbox"):
        return
    kind = message["content-type"]  # as the app has it: this message was made here
    body = text_of(message["body"], message["properties"].get("body_encoding"))
    said = loads(body, kind, message["content-encoding"], accept=[kind])
    if said.get("method") == "revoke":
        named = said["arguments"].get("task_id")
        for id in [named] if isinstance(named, str) else named or ():
            client.cancel_many(_runs(client, id), grace=ENDLESS)


def _runs(client: Client, id: str) -> list[str | uuid.UUID]:
    """All that wait, or may."""
    first = id_of(id)
    if first is None:
        return []
    try:
        return [first, *[run.id for run in client.list_all(id_prefix=str(first)[:-RUN_DIGITS], state="live")]]
    except PermissionDenied:  # who only works or sends knows ids, and nothing else
        return [run for number in range(limits.BATCH_TASKS_MAX) if (run := id_of(id, number)) is not None]
