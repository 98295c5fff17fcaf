from __future__ import annotations

import attrs

from tq.client.specs import TaskSpec
from tq.web.api.tasks import TASK

SAID_OTHERWISE = {"payload_base64", "debounce"}
"""Beside a field of Python that takes several kinds of value."""


def test_all_options_of_a_task_can_be_said_by_http() -> None:
    """And so by gRPC: ``test_messages.py`` compares these."""
    assert set(TASK.validators) - SAID_OTHERWISE == {field.name for field in attrs.fields(TaskSpec)}
