"""The fields of a task submission."""

import attrs

from tq.client.specs import TaskSpec, Unique
from tq.web.api.tasks import TASK

ALTERNATIVE_FIELDS = {"payload_base64", "debounce"}
"""The extra API fields for ``TaskSpec`` fields that accept several types."""


def test_unique_key_accepts_a_policy() -> None:
    spec = TASK.validate("task", {"type": "sync", "unique": {"key": "k", "overlap": "cancel"}})
    assert spec.unique == Unique("k", overlap="cancel")


def test_all_task_options_are_available_over_http() -> None:
    """``test_protobuf.py`` checks that gRPC has the same fields."""
    assert set(TASK.validators) - ALTERNATIVE_FIELDS == {field.name for field in attrs.fields(TaskSpec)}
