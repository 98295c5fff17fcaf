"""Identifies the schedules that ``celery beat`` has registered for an app.

The owner is a header of the schedule's task. The schedule's ``by`` field cannot identify it, because the broker stores
the name of the API key there, and several apps can share a key.
"""

from __future__ import annotations

import json
from typing import Final

import attrs
from celery import Celery

from tq.client.operations.schedules import CronInfo
from tq.client.specs import TaskSpec
from tq.contrib.celery_transport.messages import NO_TAG

OWNER_HEADER: Final = "celery-beat-owner"
_OWNER_PREFIX: Final = "celery beat of "  # Stored schedules contain this text.


def name_owner(app: Celery) -> str:
    return f"{_OWNER_PREFIX}{app.main}, queue {app.conf.task_default_queue}"


def with_owner(task: TaskSpec, owner: str) -> TaskSpec:
    return attrs.evolve(task, headers={**(task.headers or {}), OWNER_HEADER: owner})


def find_owner(cron: CronInfo) -> str | None:
    """Return a schedule's owner. Before 0.8.0, beat recorded it only in ``by``, and only if it had no API key."""
    return dict(cron.task.headers).get(OWNER_HEADER, cron.by if cron.by.startswith(_OWNER_PREFIX) else None)


def is_ownerless_entry(cron: CronInfo) -> bool:
    """Return whether some app's beat has registered the schedule without recording an owner."""
    if find_owner(cron) is not None:
        return False
    try:
        return bool(json.loads(cron.task.payload)["properties"]["delivery_tag"] == NO_TAG)
    except (ValueError, LookupError, TypeError):  # The payload is not a Celery message.
        return False
