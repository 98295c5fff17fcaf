"""The module that ``manage.py tq_worker`` and its child processes load. Each attribute is a backend alias.

Tasks are discovered in the ``tasks`` module of each app, and in any module that the URL configuration or an
``AppConfig.ready`` imports.
"""

from typing import Any

import django
from django.apps import apps

if not apps.ready:
    django.setup()

from django.tasks import task_backends

from tq.contrib.django.discovery import import_task_modules

import_task_modules()


def __getattr__(alias: str) -> Any:
    """Return the tq app of a ``TASKS`` backend, so that a worker can load it as ``tq.contrib.django.worker:ALIAS``."""
    if alias not in task_backends.settings:
        raise AttributeError(f"the TASKS setting has no backend {alias!r}")
    return getattr(task_backends[alias], "app", None)
