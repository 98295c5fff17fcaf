"""Makes Celery's ``delay_on_commit`` and ``apply_async_on_commit`` write to the outbox.

Celery implements both with ``transaction.on_commit``, which publishes after the commit and loses the task if no broker
is reachable then. It has no hook for this, so the two methods of ``DjangoTask`` are wrapped.
"""

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from django.conf import settings

from tq.client.operations.outbox import use_outbox
from tq.contrib.django.transaction_hooks import find_outbox

_IMMEDIATE_METHODS: Final = {"delay_on_commit": "delay", "apply_async_on_commit": "apply_async"}


def patch_celery() -> None:
    """Make Celery's ``delay_on_commit`` and ``apply_async_on_commit`` write to tq's transactional outbox.

    This does nothing if they are already wrapped, or if Celery is not imported and ``TQ_OUTBOX`` is not set.
    """
    if "celery" not in sys.modules and getattr(settings, "TQ_OUTBOX", None) is None:
        return
    try:
        from celery.contrib.django.task import DjangoTask  # noqa: PLC0415 - It can fail.
    except ImportError:  # Celery is not installed, or is older than 5.4 and does not have these methods.
        return
    for name, immediate in _IMMEDIATE_METHODS.items():
        original = getattr(DjangoTask, name)
        if not hasattr(original, "uses_tq_outbox"):
            setattr(DjangoTask, name, _wrap_with_outbox(original, immediate))


def _wrap_with_outbox(original: Callable[..., None], immediate: str) -> Callable[..., None]:
    """Wrap one of Celery's ``*_on_commit`` methods so that it writes the task to the transaction's outbox.

    ``immediate`` names the method that publishes without waiting for the commit. Without an outbox, or with another
    broker, the original method runs.
    """

    @wraps(original)
    def on_commit(task: Any, /, *args: Any, **kwargs: Any) -> None:
        outbox = find_outbox(None)
        # The keyword arguments of `apply_async` are options that may select a broker. Those of `delay` belong to the
        # task.
        if outbox is None or not _publishes_to_tq(task, kwargs if immediate == "apply_async" else {}):
            original(task, *args, **kwargs)
            return
        with use_outbox(outbox):
            getattr(task, immediate)(*args, **kwargs)

    vars(on_commit)["uses_tq_outbox"] = True
    return on_commit


def _publishes_to_tq(task: Any, options: dict[str, Any]) -> bool:
    """Return whether calling this Celery task with these ``apply_async`` options sends its message to tq.

    Only such a message can go into tq's outbox. An eager task, or a task for another broker, would take effect
    immediately, so it must still wait for the commit in Celery's usual way.
    """
    if task.app.conf.task_always_eager:
        return False
    producer = options.get("producer")
    connection = options.get("connection") or (producer.connection if producer else task.app.connection_for_write())
    return getattr(connection.get_transport_cls(), "driver_type", None) == "tq"
