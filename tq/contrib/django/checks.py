"""System checks of the outbox table, and of settings and declarations that would silently have no effect.

A worker also runs the checks of declarations.
"""

import sys
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from traceback import walk_stack
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.tasks import task_backends

from tq.contrib.automatic.django_tenants import public_schema
from tq.contrib.django.backend_options import BACKEND_OPTIONS
from tq.contrib.django.default_outbox import has_default_outbox
from tq.contrib.django.discovery import find_imported_tasks
from tq.contrib.django.outbox_table import UNSUPPORTED_VENDORS
from tq.contrib.django.real_brokers import is_testing
from tq.contrib.django.task_options import get_options

_APP: Final = "tq.contrib.django"
_SCHEMAS_SHOWN_MAX: Final = 10
_TENANT_CONSEQUENCE: Final = (
    "A tenant's tasks go to the table tq_outbox in its own schema, and never run, because the relay reads only the "
    "public schema."
)
_TENANT_HINT: Final = (
    f'List "{_APP}" only in SHARED_APPS. Existing tenants keep their tables, so move their rows to the public schema '
    'and drop the tables, as the manual\'s page "Django" shows under "django-tenants". If you run a relay '
    'for each schema, add "tq.W001" to SILENCED_SYSTEM_CHECKS instead.'
)
_OTHER_FRAMEWORK: Final = "django_tasks"
"""A package whose decorator returns Django's own tasks for a tq backend, but which has separate signals."""
_RETRY_HINT: Final = "Add `retry=Retry(max_attempts=5)` to the same options, or remove `retry_on`."


def check_outbox_table(**_: Any) -> list[checks.CheckMessage]:
    """Report that the outbox's database has no table for it."""
    alias = _find_used_alias()
    if alias not in list(connections) or is_testing() or not may_block_command():
        return []
    if connections[alias].vendor in UNSUPPORTED_VENDORS:
        message = f"The outbox does not support {connections[alias].display_name}, which database {alias!r} uses."
        hint = "Remove TQ_OUTBOX, or set it to a PostgreSQL, MySQL, MariaDB or SQLite database."
        return [checks.Error(message, hint=hint, id="tq.E002")]
    try:
        if "tq_outbox" in connections[alias].introspection.table_names(include_views=True):
            return []
    except Error:  # A build may run the checks without a database.
        return []
    message = f"Database {alias!r} has no table tq_outbox, so a task cannot commit with its transaction."
    return [checks.Error(message, hint="Run `manage.py migrate`.", id="tq.E002")]


def _find_used_alias() -> Any:
    """Return the ``TQ_OUTBOX`` setting, or its default if a backend's tasks wait for commits."""
    if not has_default_outbox() or not getattr(settings, "TASKS", None):
        return getattr(settings, "TQ_OUTBOX", None)
    try:
        backends = task_backends.all()
    except ImportError, ImproperlyConfigured:  # The task framework's own check reports this.
        return None
    return DEFAULT_DB_ALIAS if any(getattr(backend, "uses_outbox", False) for backend in backends) else None


def may_block_command() -> bool:
    """Return False for a command that must work before ``migrate`` has run. Django does not name it to a check."""
    modules = [frame.f_globals.get("__name__", "") for frame, _line in walk_stack(None)]
    commands = [name.rpartition(".")[2] for name in modules if ".management.commands." in name]
    return commands[-1] in ("check", "runserver") if commands else "django.core.management.base" not in modules


def check_tenant_outboxes(databases: Collection[str] | None = None, **_: Any) -> list[checks.CheckMessage]:
    """Warn that tenants have their own outbox tables. It is no error, because a site may run a relay for each schema.

    Only the ``databases`` that Django passes may be queried.
    """
    alias = _find_used_alias()
    if alias is None or not (tenant_apps := list(_list_tenant_apps())):
        return []
    if any(f"{name}.".startswith(f"{_APP}.") for name in tenant_apps):
        cause = f'"{_APP}" is one of the tenant apps.'
    elif alias in list(databases or ()) and (schemas := _find_tenant_outboxes(connections[alias])):
        names = ", ".join(schemas[:_SCHEMAS_SHOWN_MAX]) + (", ..." if len(schemas) > _SCHEMAS_SHOWN_MAX else "")
        cause = f"These schemas have their own outbox: {names}."
    else:
        return []
    return [checks.Warning(f"{cause} {_TENANT_CONSEQUENCE}", hint=_TENANT_HINT, id="tq.W001")]


def _list_tenant_apps() -> Iterator[str]:
    """Yield the apps that django-tenants installs in the schemas of tenants."""
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        for name, tenant_type in getattr(settings, "TENANT_TYPES", {}).items():
            if name != public_schema():
                yield from tenant_type.get("APPS", ())
    else:
        yield from getattr(settings, "TENANT_APPS", ())


def _find_tenant_outboxes(connection: Any) -> list[str]:
    if connection.vendor != "postgresql":
        return []
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT schemaname FROM pg_tables WHERE tablename = 'tq_outbox' AND schemaname <> %s ORDER BY 1",
            [public_schema()],
        )
        return [schema for (schema,) in cursor.fetchall()]


# ---- Settings and declarations ----


def check_declarations(
    alias: str, options: Mapping[str, Any], scheduled_options: Iterable[tuple[Any, object]]
) -> Iterator[checks.Error]:
    """Check a backend's settings and the imported tasks.

    ``scheduled_options`` has each scheduled Django task, with the options that it had when it was scheduled.
    """
    yield from _check_placement(alias, options)
    yield from _check_retry_on(alias, options)
    for task, scheduled in scheduled_options:
        if scheduled != get_options(task):
            message = f"The schedule of {task.module_path} ignores the `@options` above its `@app.cron`."
            yield checks.Error(message, hint="Put `@app.cron` first.", id="tq.E005")
    yield from _check_receivers()


def _check_placement(alias: str, options: Mapping[str, Any]) -> Iterator[checks.Error]:
    entry, location = task_backends.settings.get(alias, {}), f"TASKS[{alias!r}]"
    for key in entry:
        name = str(key).lower()
        if name in BACKEND_OPTIONS and name not in options:
            hint = f"Move it to {location}['OPTIONS'][{name!r}]."
        elif name == "options" and "OPTIONS" not in entry and not options:
            hint = "Rename it to 'OPTIONS'."
        else:
            continue
        message = f"{location}[{key!r}] has no effect, because tq reads its options from 'OPTIONS'."
        yield checks.Error(message, hint=hint, id="tq.E003")


def _check_retry_on(alias: str, options: Mapping[str, Any]) -> Iterator[checks.Error]:
    defaults = {**(options.get("task_defaults") or {}), **options.get("task", {})}
    if "retry" in defaults:
        return
    declared = {path: get_options(task) for path, task in find_imported_tasks().items() if task.backend == alias}
    # A default `retry_on` is useful as soon as one task has its own policy.
    is_default_unused = options.get("task", {}).get("retry_on") and not any("retry" in own for own in declared.values())
    for path, own in declared.items():
        if (own.get("retry_on") or is_default_unused) and "retry" not in own:
            message = f"`retry_on` has no effect on {path}, because a Django task has only one attempt by default."
            yield checks.Error(message, hint=_RETRY_HINT, id="tq.E004")


def _check_receivers() -> Iterator[checks.Error]:
    if (signals := sys.modules.get(f"{_OTHER_FRAMEWORK}.signals")) is None:
        return
    for name in ("task_enqueued", "task_started", "task_finished"):
        for _key, reference, *_ in getattr(signals, name).receivers:
            receiver = reference() if isinstance(reference, weakref.ref) else reference
            module = getattr(receiver, "__module__", "")
            if receiver is not None and module.partition(".")[0] != _OTHER_FRAMEWORK:
                yield checks.Error(
                    f"{module}.{getattr(receiver, '__qualname__', receiver)} is never called for tq's tasks, because "
                    f"it receives {_OTHER_FRAMEWORK}.signals.{name}.",
                    hint=f"Connect it to django.tasks.signals.{name}.",
                    id="tq.E006",
                )
