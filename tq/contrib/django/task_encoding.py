"""Converts between a call of a Django task and the payload and headers of a tq task.

The task type is the function's path, and the payload is ``{"args": [...], "kwargs": {...}}``, so any program can submit
a Django task. Headers hold the options of Django's ``Task`` that tq does not pass to a handler.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from copy import copy
from datetime import datetime
from typing import Any, Final

from django.utils.module_loading import import_string

from tq.contrib.django.framework import base
from tq.errors import InvalidRequest
from tq.limits import PRIORITY_DEFAULT

JSON: Final = "application/json"
PRIORITY_HEADER: Final = "django-priority"
RUN_AFTER_HEADER: Final = "django-run-after"


def to_json(value: Any) -> bytes:
    """Encode a value as compact JSON. Raises ValueError for NaN, infinity and invalid Unicode."""
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def decode_arguments(payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Return a payload's positional and keyword arguments. Raises InvalidRequest if it has another form."""
    try:
        call = json.loads(payload or b"{}")
        args, kwargs = call.pop("args", []), call.pop("kwargs", {})
    except (ValueError, AttributeError, TypeError):
        call = args = kwargs = None
    # Both known keys were popped, so anything left in ``call`` is an unexpected key.
    if call or not isinstance(args, list) or not isinstance(kwargs, dict):
        raise InvalidRequest('the payload of a Django task must be JSON of the form {"args": [...], "kwargs": {...}}')
    return args, kwargs


def translate_priority(task: Any) -> int:
    """Map Django's priority (-100 to 100) to tq's, so that Django's 0 is tq's default."""
    return int(PRIORITY_DEFAULT + task.priority)


def build_headers(task: Any) -> dict[str, str]:
    """Return the task headers that preserve Django's ``priority`` and ``run_after`` for the task's result."""
    headers = {}
    if task.priority:
        headers[PRIORITY_HEADER] = str(task.priority)
    if task.run_after is not None:
        headers[RUN_AFTER_HEADER] = task.run_after.isoformat()
    return headers


def apply_submit_options(task: Any, alias: str, queue: str, headers: Mapping[str, str]) -> Any:
    """Return a copy of a task with the options of one submission.

    The options are not validated again, because the settings may have changed since the submission.
    """
    run_after = headers.get(RUN_AFTER_HEADER)
    submitted = copy(task)
    set_frozen_fields(
        submitted,
        priority=int(headers.get(PRIORITY_HEADER, "0")),
        queue_name=queue,
        run_after=None if run_after is None else datetime.fromisoformat(run_after),
        backend=alias,
    )
    return submitted


def set_frozen_fields(record: Any, **fields: Any) -> None:
    """Set fields of a frozen Django record, as the framework itself does."""
    for name, value in fields.items():
        object.__setattr__(record, name, value)


def find_task(path: str) -> Any:
    """Return the task whose function has this dotted path, or None."""
    try:
        imported = import_string(path)
    except ImportError:
        return None
    # The path can refer to the plain function if the task has another name, so search the imported tasks then.
    return imported if isinstance(imported, base.Task) else find_imported_tasks().get(path)


def find_imported_tasks() -> dict[str, Any]:
    """Return all Django tasks in the imported modules, by the paths of their functions."""
    tasks: dict[str, Any] = {}
    for module in list(sys.modules.values()):
        for name, value in list(getattr(module, "__dict__", {}).items()):
            if issubclass(type(value), base.Task):  # isinstance would evaluate Django's lazy objects.
                path = value.module_path
                # Prefer the original task to a variant such as ``urgent = send.using(priority=50)``.
                if path not in tasks or path == f"{module.__name__}.{name}":
                    tasks[path] = value
    return tasks
