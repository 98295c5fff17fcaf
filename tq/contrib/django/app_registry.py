"""Chooses the app of each ``TqBackend``.

Django creates a backend for each thread, ASGI request and attempt, and a project can create more. One rule covers them
all: **backends share an app if they have the same settings.** The first backend that ``TASKS`` leads to gives its
settings to the alias's app, on which the project declares its tasks. Only a change of ``TASKS`` replaces them, so a new
backend can neither redirect another's tasks nor close its client.
"""

import os
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.tasks import task_backends

from tq.contrib.django.backend_app import DjangoApp
from tq.contrib.django.backend_options import BACKEND_OPTIONS

EXTRA_APPS_MAX: Final = 32  # Per alias. An older app keeps working, but new backends no longer share it.

_APPS: Final[dict[str, DjangoApp]] = {}
_EXTRA_APPS: Final[dict[str, deque[DjangoApp]]] = defaultdict(lambda: deque(maxlen=EXTRA_APPS_MAX))


def choose_app(
    alias: str, queues: Iterable[str], options: Mapping[str, Any], *, is_declared: bool, may_be_wrapped: bool
) -> DjangoApp:
    """Return the app for a new backend with these settings. Raises ImproperlyConfigured.

    ``is_declared`` means that the backend has the class and parameters in ``TASKS``. Its constructor may create
    functions and middleware each time, which still count as the same settings. ``may_be_wrapped`` means that ``TASKS``
    declares another kind of backend, which may delegate to this one.
    """
    if is_declared or may_be_wrapped:
        _get_app(alias).configure(queues, options)
    for app in (_get_app(alias), *_EXTRA_APPS[alias]):
        is_same = app.backend_options == options or (is_declared and _outline(app.backend_options) == _outline(options))
        if app.has_backend and app.backend_queues == set(queues) and is_same:
            return app
    app = DjangoApp(alias)
    app.configure(queues, options)
    _EXTRA_APPS[alias].append(app)
    return app


def load_app(alias: str) -> DjangoApp:
    """Return the app of an alias with the current settings, even if those select another kind of backend."""
    app, backend = _get_app(alias), task_backends[alias]  # Creating a tq backend configures its app.
    app.has_backend |= getattr(backend, "app", None) is app  # Django may not have replaced the backend yet.
    if not app.has_backend:
        app.close()
        if not app.is_configured:
            options = task_backends.settings[alias].get("OPTIONS", {})
            known = {name: options[name] for name in options.keys() & BACKEND_OPTIONS}
            app.configure(backend.queues, known, has_backend=False)
    return app


def _get_app(alias: str) -> DjangoApp:
    return _APPS.get(alias) or _APPS.setdefault(alias, DjangoApp(alias))


def _outline(value: Any) -> Any:
    """Return an option's plain data, with every other object replaced by its class."""
    if isinstance(value, Mapping):
        return {name: _outline(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_outline(item) for item in value]
    return value if isinstance(value, str | int | float | timedelta | os.PathLike) else type(value)


def _follow_settings(setting: str, **_: Any) -> None:
    if setting == "TASKS":
        for alias in _APPS.keys() & task_backends.settings.keys():
            _APPS[alias].has_backend = False
            with suppress(ImproperlyConfigured):  # Django raises it again when the backend is used.
                load_app(alias)


setting_changed.connect(_follow_settings)
