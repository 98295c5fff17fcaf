"""Keeps the messages that continue a running Celery task out of the outbox.

``retry`` and ``replace`` publish a message and then raise an exception, which rolls back the surrounding transaction.
As an outbox row, the message would disappear and the task would never finish. ``add_to_chord`` increases the size of
the chord immediately, so after a rollback the chord would wait forever. These calls therefore publish directly, as they
do on other brokers. Celery has no hook for them, so the methods are wrapped.
"""

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

lazy from celery.app.task import Task

from tq.client.operations.outbox import use_outbox

_METHODS: Final = ("retry", "replace", "add_to_chord")


def exempt_continuations() -> None:
    """Make Celery's ``retry``, ``replace`` and ``add_to_chord`` publish directly, bypassing the transactional outbox.

    This has no effect outside a Celery worker, or if the methods are already wrapped.
    """
    if "celery.worker" not in sys.modules:
        return

    for name in _METHODS:
        original = getattr(Task, name)
        if not hasattr(original, "bypasses_tq_outbox"):
            setattr(Task, name, _wrap_to_bypass_outbox(original))


def _wrap_to_bypass_outbox(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def method(task: Any, /, *args: Any, **kwargs: Any) -> Any:
        # An eager task publishes nothing, and runs its retry or replacement inside this call. The tasks that this code
        # submits are ordinary submissions, so the outbox stays active.
        if task.request.is_eager:
            return original(task, *args, **kwargs)
        with use_outbox(None):
            return original(task, *args, **kwargs)

    vars(method)["bypasses_tq_outbox"] = True
    return method
