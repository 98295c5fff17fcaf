"""The forms on a durable task's page."""

from __future__ import annotations

import pytest

from tests.unit.web.ui.test_truncate import page
from tq.client.task_records import DivergenceInfo


@pytest.mark.parametrize("operation", ["resolve_task", "signal_task"])
def test_form_is_shown_only_with_its_permission(operation: str) -> None:
    divergence = DivergenceInfo(1, "charge", ("pay",), "blocked")
    shown = page(permitted={operation}, durable_status="paused", divergence=divergence)
    assert ("/do/resolve_task" in shown, "/signal/" in shown) == (
        operation == "resolve_task",
        operation == "signal_task",
    )
