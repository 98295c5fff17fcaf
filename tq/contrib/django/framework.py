"""Imports the project's task framework: ``django.tasks``, or its backport ``django_tasks``.

Both define the same names, but their tasks are not interchangeable. A project that lists the backport in
``INSTALLED_APPS`` keeps using it on newer Django versions.
"""

from __future__ import annotations

import dataclasses
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured


def _import_framework() -> Any:
    has_backport = any(app.partition(".")[0] == "django_tasks" for app in settings.INSTALLED_APPS)
    for name in ("django_tasks",) if has_backport else ("django.tasks", "django_tasks"):
        try:
            return import_module(name)
        except ModuleNotFoundError as error:
            if error.name != name:
                raise
    raise ImproperlyConfigured(
        "Django's task framework is missing, because it was added in Django 6.0. "
        "Run `pip install django-tasks` and add "
        '"django_tasks" to INSTALLED_APPS'
    )


framework: Final = _import_framework()
NAME: Final[str] = framework.__name__
if find_spec(f"{NAME}.base") is None:
    raise ImproperlyConfigured(
        f"tq needs django-tasks 0.9 or newer, but {version('django-tasks')} is installed. Upgrade it, "
        "together with any package that pins it, such as Wagtail before 7.2"
    )
backends_base: Final = import_module(f"{NAME}.backends.base")
base: Final = import_module(f"{NAME}.base")
exceptions: Final = import_module(f"{NAME}.exceptions")
signals: Final = import_module(f"{NAME}.signals")
# Before 0.12, django-tasks had another name for this status.
SUCCESSFUL: Final = getattr(base.TaskResultStatus, "SUCCESSFUL", None) or base.TaskResultStatus.SUCCEEDED
_HAS_METADATA: Final = any(field.name == "metadata" for field in dataclasses.fields(base.TaskResult))


def create_result(**fields: Any) -> Any:
    """Return a ``TaskResult``, with the empty ``metadata`` that only django-tasks 0.11 requires."""
    if _HAS_METADATA:
        fields["metadata"] = {}
    return base.TaskResult(**fields)
