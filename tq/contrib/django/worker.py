"""The module that ``manage.py tq_worker`` runs, as ``tq worker tq.contrib.django.worker:ALIAS`` would: a name in it is
that of a backend. Child processes import it, too.

Tasks are found in the module ``tasks`` of each app, and wherever else the URLs of the
project or an ``AppConfig.ready`` import them.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

import django
from django.apps import apps
from django.conf import settings
from django.utils.module_loading import autodiscover_modules

if not apps.ready:
    django.setup()

from tq.contrib.django.framework import framework

autodiscover_modules("tasks")
if getattr(settings, "ROOT_URLCONF", None):
    import_module(settings.ROOT_URLCONF)


def __getattr__(alias: str) -> Any:
    if alias not in framework.task_backends.settings:
        raise AttributeError(f"the TASKS setting has no backend {alias!r}")
    return getattr(framework.task_backends[alias], "app", None)
