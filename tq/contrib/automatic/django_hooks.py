"""The hooks for Django. They keep its per-thread state working in attempts and steps, and load a project.

Copying the context variables into a thread is not enough, because asgiref hides their values from other threads.

A command can load a project from its ``manage.py``. Only that script can find the project's settings, so it is run with
a command that does nothing else.
"""

import importlib
import inspect
import os
import runpy
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import partial
from types import FrameType, ModuleType
from typing import Any, Final

from tq.contrib.automatic import django_commits, django_connections
from tq.contrib.automatic.django_caches import borrow_caches
from tq.contrib.automatic.django_tenants import capture_tenant, with_tenants
from tq.errors import ConfigError
from tq.util.libraries import LibraryHooks

_ACTIVE_VALUES: Final = (
    ("django.utils.translation", "get_language", "activate"),
    ("django.utils.timezone", "get_current_timezone", "activate"),
    ("django.urls", "get_urlconf", "set_urlconf"),
    ("django.urls", "get_script_prefix", "set_script_prefix"),
)
"""The module, the getter and the setter of each value."""
SCRIPT: Final = "manage.py"
BACKENDS_MODULE: Final = "tq.contrib.django.worker"
"""The module that has the app of each ``TASKS`` backend under the backend's alias."""
ADVICE: Final = "For a Django project, pass `manage.py` instead of a module, as in `tq worker manage.py`."


class DjangoHooks(LibraryHooks):
    def before_step(self, name: str) -> str:
        if django_connections.is_in_transaction():
            return (
                f"cannot call step {name} inside `transaction.atomic()`: its result would stay stored even if the "
                "transaction rolled back. Open the transaction inside the step instead."
            )
        django_connections.close_broken_connections()
        return ""

    def before_step_retry(self) -> None:
        django_connections.close_broken_connections(is_retry=True)

    def wrap_for_thread(self, function: Callable[[], Any], *, is_step: bool) -> Callable[[], Any]:
        return _with_step_context(function) if is_step else _with_active_values(function)

    def explain_blocked_step(self, name: str, frames: Iterable[FrameType]) -> str:
        # The task cannot return its own connection to the pool, because it may hold a cursor, an advisory lock or
        # session settings. It cannot lend the connection either, because a step that has timed out may still use it.
        if not django_connections.is_waiting_for_pool(frames):
            return ""
        return (
            f"step {name} got no connection from Django's pool in time. A step with a `timeout` needs its own "
            "connection in addition to its task's. Unless the database is unavailable, set the pool's `max_size` to at "
            'least twice the worker\'s concurrency. `"pool": True` allows only four connections.'
        )

    def end_step_thread(self, result: object) -> None:
        django_connections.close_step_connections(result)

    def end_handler_thread(self) -> None:
        django_connections.close_handler_connections()

    async def capture_submitter(self) -> AbstractContextManager[None]:
        return await capture_tenant(asks_query_thread=True)

    def is_commit(self, frame: FrameType) -> bool:
        return django_commits.is_commit(frame)

    def before_commit_interrupt(self, thread_id: int) -> Callable[[], None]:
        return partial(django_commits.report_unsent, django_commits.take_unsent(thread_id))

    def advise_on_loading(self, error: Exception | None) -> str:
        if error is None:
            return ADVICE if os.path.exists(SCRIPT) else ""
        is_set_up = getattr(getattr(sys.modules.get("django.apps"), "apps", None), "app_configs", None)
        return ADVICE if type(error).__module__ == "django.core.exceptions" and not is_set_up else ""

    def load_project(self, script: ModuleType, name: str) -> ModuleType | None:
        return _load_backends(script, name) if "execute_from_command_line" in inspect.getsource(script) else None


# ---- Threads ----


def _with_step_context(function: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap a step's function for another thread, so that it has this thread's values and tenants and borrows caches."""
    if not _is_configured():
        return function

    def call() -> Any:
        with borrow_caches():
            return function()

    return with_tenants(_with_active_values(call))


def _with_active_values(function: Callable[[], Any]) -> Callable[[], Any]:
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


# ---- Loading a project ----


def _load_backends(script: ModuleType, alias: str) -> ModuleType:
    """Set up Django, check that ``alias`` is a tq backend, and import ``BACKENDS_MODULE``. Raises ``ConfigError``."""
    path = inspect.getfile(script)
    argv, sys.argv = sys.argv, [path, "tq_worker", "--backend", alias, "--load-only"]
    try:
        runpy.run_path(path, run_name="__main__")
    except SystemExit as stop:
        if stop.code:
            raise ConfigError(
                f"cannot load the Django project, because `{SCRIPT} tq_worker` exited with {stop.code!r}. Check the "
                'TASKS setting, and that INSTALLED_APPS includes "tq.contrib.django".'
            ) from None
    finally:
        sys.argv = argv
    return importlib.import_module(BACKENDS_MODULE)


HOOKS: Final = DjangoHooks()
