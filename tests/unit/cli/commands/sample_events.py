"""Sample events for CLI tests."""

from typing import Any

from tests.unit.cli.fake import ID
from tq.client.models import TaskEvent


def event(index: int, kind: str = "started", **fields: Any) -> TaskEvent:
    defaults = {"id": ID, "time": 1.5, "queue": "default", "type": "echo", "fence": 7}
    return TaskEvent(index, 0, kind, **{**defaults, **fields})
