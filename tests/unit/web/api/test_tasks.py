"""The fields of a task submission."""

from __future__ import annotations

import attrs

from tq.client.specs import TaskSpec
from tq.web.api.tasks import TASK

SAID_OTHERWISE = {"payload_base64", "debounce"}
"""Beside a field of Python that takes several kinds of value."""


def test_all_task_options_are_available_over_http() -> None:
    """``test_protobuf.py`` checks that gRPC has the same fields."""
    assert set(TASK.validators) - SAID_OTHERWISE == {field.name for field in attrs.fields(TaskSpec)}
