"""A call of one of Django's tasks as bytes and headers of a task of tq, and back.

The type is the path of the function, the payload ``{"args": [...], "kwargs": {...}}``, so any program can submit one.
Headers have what else Django's ``Task`` says of a submit and tq would not say to a handler.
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
    """Raises ValueError for a number that JSON does not have, and for text that is none."""
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def decode_arguments(payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Arguments by place and by name. Raises InvalidRequest."""
    try:
        call = json.loads(payload or b"{}")
        args, kwargs = call.pop("args", []), call.pop("kwargs", {})
    except (ValueError, AttributeError, TypeError):
        call = args = kwargs = None
    if call or not isinstance(args, list) or not isinstance(kwargs, dict):
        raise InvalidRequest('the payload of a Django task must be JSON of the form {"args": [...], "kwargs": {...}}')
    return args, kwargs


def translate_priority(task: Any) -> int:
    """Django's -100 to 100 in the order of tq's 0 to 255, and its 0 at tq's default."""
    return int(PRIORITY_DEFAULT + task.priority)


def build_headers(task: Any) -> dict[str, str]:
    found = {}
    if task.priority:
        found[PRIORITY_HEADER] = str(task.priority)
    if task.run_after is not None:
        found[RUN_AFTER_HEADER] = task.run_after.isoformat()
    return found


def apply_submit_options(task: Any, alias: str, queue: str, headers: Mapping[str, str]) -> Any:
    """The declared task with what its submit said. That is not judged again: settings may have changed since."""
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
    """As the framework itself does it: its records are frozen for users."""
    for name, value in fields.items():
        object.__setattr__(record, name, value)


def find_task(path: str) -> Any:
    """The task whose function has this path, or None."""
    try:
        found = import_string(path)
    except ImportError:
        return None
    return found if isinstance(found, base.Task) else find_imported_tasks().get(path)


def find_imported_tasks() -> dict[str, Any]:
    """All tasks that stand in a module, by the paths of their functions."""
    found: dict[str, Any] = {}
    for module in list(sys.modules.values()):
        for name, value in list(getattr(module, "__dict__", {}).items()):
            if issubclass(type(value), base.Task):  # isinstance would wake Django's lazy objects
                path = value.module_path
                if path not in found or path == f"{module.__name__}.{name}":  # not ``urgent = send.using(priority=50)``
                    found[path] = value
    return found
