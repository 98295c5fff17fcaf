"""Helpers that add the current task to your own ``logging`` or structlog formats.

Both work in every process, including outside tasks.
"""

import logging
from collections.abc import MutableMapping
from typing import Any, Final

from tq.worker.context import CURRENT

NONE: Final = "-"


class TaskFilter:
    """A logging filter that adds ``task_id``, ``task_type`` and ``task_attempt`` to every record.

    Outside a task, each value is ``"-"``. The filter never drops a record.

    Example:
        ```python
        handler = logging.StreamHandler()
        handler.addFilter(TaskFilter())
        handler.setFormatter(logging.Formatter("%(levelname)s %(task_type)s[%(task_id)s] %(message)s"))
        ```

        In a ``dictConfig``, write ``"filters": {"task": {"()": "tq.contrib.logging.TaskFilter"}}``.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the task attributes to ``record``, and return True. Outside a task, each attribute is ``"-"``."""
        context = CURRENT.get(None)
        record.task_id = NONE if context is None else context.id
        record.task_type = NONE if context is None else context.type
        record.task_attempt = NONE if context is None else context.attempt
        return True


def add_task(_logger: Any, _method: str, values: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Add ``task_id``, ``task_type`` and ``task_attempt`` to a structlog event. Outside a task, add nothing.

    Example:
        ```python
        structlog.configure(processors=[add_task, structlog.processors.JSONRenderer()])
        ```
    """
    context = CURRENT.get(None)
    if context is not None:
        values.update(task_id=context.id, task_type=context.type, task_attempt=context.attempt)
    return values
