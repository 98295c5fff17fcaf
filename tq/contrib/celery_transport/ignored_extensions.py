"""Finds the parts of a Celery app that only Celery's own worker uses, so that ``tq worker --celery`` can name them."""

from collections.abc import Iterator
from typing import Any, Final

from celery import Task, signals
from celery.app.defaults import DEFAULTS
from celery.worker.control import Panel
from kombu.common import Broadcast
from kombu.utils.imports import symbol_by_name

_SETTINGS: Final = (
    "worker_autoscaler",
    "worker_consumer",
    "worker_direct",
    "worker_max_memory_per_child",
    "worker_max_tasks_per_child",
    "worker_pool",
    "worker_send_task_events",
    "worker_state_db",
    "worker_timer",
)
_SIGNALS: Final = ("heartbeat_sent", "task_rejected", "task_unknown", "worker_before_create_process")


def list_ignored_extensions(app: Any) -> Iterator[str]:
    """Yield a description of each ignored extension."""
    for kind in ("worker", "consumer"):
        yield from sorted(f"the {kind} bootstep {getattr(step, 'name', step)}" for step in app.steps[kind])
    for name, task in sorted(app.tasks.items()):
        for attribute in ("Strategy", "Request"):
            if symbol_by_name(getattr(task, attribute)) is not symbol_by_name(getattr(Task, attribute)):
                yield f"the {attribute} of task {name}"
        if task.rate_limit and not name.startswith("celery."):
            yield f"the rate_limit of task {name}"
    for name, command in sorted(Panel.data.items()):
        if command.__module__ != Panel.__module__:
            yield f"the remote control command {name}"
    for queue in app.amqp.queues.values():
        if isinstance(queue, Broadcast):
            yield f"the broadcast queue {queue.alias}"
    for name in _SETTINGS:
        if app.conf.get(name) != DEFAULTS[name]:
            yield f"the setting {name}"
    for name in _SIGNALS:
        if getattr(signals, name).receivers:
            yield f"the receivers of the signal {name}"
