"""Finds a project's tasks. Django's task framework keeps no registry of them."""

import sys
from collections.abc import Iterator
from importlib import import_module
from itertools import compress, repeat
from typing import Any

from django.conf import settings
from django.tasks import Task
from django.utils.module_loading import autodiscover_modules, import_string


def import_task_modules() -> None:
    """Import each Django app's ``tasks`` module, and the URL configuration with the modules that it imports."""
    autodiscover_modules("tasks")
    if getattr(settings, "ROOT_URLCONF", None):
        import_module(settings.ROOT_URLCONF)


def find_task(path: str) -> Any:
    """Return the task whose function has this dotted path, or None."""
    try:
        imported = import_string(path)
    except ImportError:
        return None
    # The path can refer to the plain function if the task has another name, so search the imported tasks then.
    return imported if isinstance(imported, Task) else find_imported_tasks().get(path)


def find_imported_tasks() -> dict[str, Any]:
    """Return all Django tasks in the imported modules, by the paths of their functions."""
    tasks: dict[str, Any] = {}
    for path, task in find_globals(Task):
        # Prefer the original task to a variant such as ``urgent = send.using(priority=50)``.
        if task.module_path not in tasks or task.module_path == path:
            tasks[task.module_path] = task
    return tasks


def find_declared(task: Any) -> Any:
    """Return a task as its module declares it, without the changes of ``using()``."""
    declared: Any = getattr(sys.modules.get(task.func.__module__), task.func.__name__, task)
    if not isinstance(declared, Task):
        declared = find_imported_tasks().get(task.module_path, task)
    return declared if declared.func is task.func else task


def find_globals(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the dotted path and the value of each module-level variable of this class."""
    for module_name, module in list(sys.modules.items()):
        variables = dict(getattr(module, "__dict__", {}))
        classes = map(type, variables.values())  # isinstance would evaluate Django's lazy objects.
        for name, value in compress(variables.items(), map(issubclass, classes, repeat(kind))):
            yield f"{module_name}.{name}", value
