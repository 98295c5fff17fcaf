"""System checks for settings and declarations that would silently have no effect. A worker also runs them."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from django.core.checks import Error
from django.tasks import task_backends

from tq.contrib.django.backend_options import BACKEND_OPTIONS
from tq.contrib.django.discovery import find_imported_tasks
from tq.contrib.django.task_options import get_options

_OTHER_FRAMEWORK: Final = "django_tasks"
"""A package whose decorator returns Django's own tasks for a tq backend, but which has separate signals."""
_RETRY_HINT: Final = "Add `retry=Retry(max_attempts=5)` to the same options, or remove `retry_on`."


def check_declarations(
    alias: str, options: Mapping[str, Any], scheduled_options: Iterable[tuple[Any, object]]
) -> Iterator[Error]:
    """Check a backend's settings and the imported tasks.

    ``scheduled_options`` has each scheduled Django task, with the options that it had when it was scheduled.
    """
    yield from _check_placement(alias, options)
    yield from _check_retry_on(alias, options)
    for task, scheduled in scheduled_options:
        if scheduled != get_options(task):
            message = f"The schedule of {task.module_path} ignores the `@options` above its `@app.cron`."
            yield Error(message, hint="Put `@app.cron` first.", id="tq.E005")
    yield from _check_receivers()


def _check_placement(alias: str, options: Mapping[str, Any]) -> Iterator[Error]:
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
        yield Error(message, hint=hint, id="tq.E003")


def _check_retry_on(alias: str, options: Mapping[str, Any]) -> Iterator[Error]:
    defaults = {**(options.get("task_defaults") or {}), **options.get("task", {})}
    if "retry" in defaults:
        return
    declared = {path: get_options(task) for path, task in find_imported_tasks().items() if task.backend == alias}
    # A default `retry_on` is useful as soon as one task has its own policy.
    is_default_unused = options.get("task", {}).get("retry_on") and not any("retry" in own for own in declared.values())
    for path, own in declared.items():
        if (own.get("retry_on") or is_default_unused) and "retry" not in own:
            message = f"`retry_on` has no effect on {path}, because a Django task has only one attempt by default."
            yield Error(message, hint=_RETRY_HINT, id="tq.E004")


def _check_receivers() -> Iterator[Error]:
    if (signals := sys.modules.get(f"{_OTHER_FRAMEWORK}.signals")) is None:
        return
    for name in ("task_enqueued", "task_started", "task_finished"):
        for _key, reference, *_ in getattr(signals, name).receivers:
            receiver = reference() if isinstance(reference, weakref.ref) else reference
            module = getattr(receiver, "__module__", "")
            if receiver is not None and module.partition(".")[0] != _OTHER_FRAMEWORK:
                yield Error(
                    f"{module}.{getattr(receiver, '__qualname__', receiver)} is never called for tq's tasks, because "
                    f"it receives {_OTHER_FRAMEWORK}.signals.{name}.",
                    hint=f"Connect it to django.tasks.signals.{name}.",
                    id="tq.E006",
                )
