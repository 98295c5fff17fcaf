"""Carries Django's active settings into the thread of a step or a request, without importing Django.

Copying the context variables is not enough, because asgiref hides their values from other threads.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from tq.attempt.django.caches import borrow_caches
from tq.attempt.django.tenants import with_tenants

_ACTIVE_VALUES: Final = (
    ("django.utils.translation", "get_language", "activate"),
    ("django.utils.timezone", "get_current_timezone", "activate"),
    ("django.urls", "get_urlconf", "set_urlconf"),
    ("django.urls", "get_script_prefix", "set_script_prefix"),
)
"""The module, the getter and the setter of each value."""


def with_django_context(function: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a step's function for another thread, so that it has this thread's values and tenants and borrows caches."""
    if not _is_configured():
        return function

    def call() -> Any:
        with borrow_caches():
            return function()

    return with_tenants(with_active_values(call))


def with_active_values(function: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a function for another thread, so that it has this thread's language, time zone and URL settings."""
    if not _is_configured():
        return function
    values = []
    for name, getter, setter in _ACTIVE_VALUES:
        if hasattr(module := sys.modules.get(name), getter) and hasattr(module, setter):
            # Django has no current time zone if `TIME_ZONE` is None, or if the system has no time zone database.
            with suppress(TypeError, ValueError, LookupError):
                values.append((module, getter, setter, getattr(module, getter)()))

    def call() -> Any:
        for module, getter, setter, value in values:
            if getattr(module, getter)() == value:
                continue
            if getter == "get_language" and value is None:  # `activate(None)` does nothing.
                sys.modules["django.utils.translation"].deactivate_all()
            else:
                getattr(module, setter)(value)
        return function()

    return call


def _is_configured() -> bool:
    return bool(getattr(getattr(sys.modules.get("django.conf"), "settings", None), "configured", False))
