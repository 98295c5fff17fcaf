"""Runs bulk operations on a test driver."""

from typing import Any

from tests.unit.statemachine.driver import Driver
from tq.statemachine import commands as c
from tq.statemachine.views.filters import Filter


def begin_job(d: Driver, verb: int, fields: dict[str, Any] | None = None, **more: Any) -> bytes:
    """Start a bulk operation, and return its ID."""
    operation = d.new_operation_id()
    result = d.execute(c.JobBegin(operation, verb, Filter.from_map(fields or {}).to_command(), by="ana", **more))
    assert result["end"] is None
    return operation


def run_job(d: Driver, operation: bytes, limit: int = 500) -> dict[str, Any]:
    """Run a bulk operation until it finishes."""
    for _ in range(100):
        status: dict[str, Any] = d.execute(c.JobStep(operation, limit))
        if status["end"]:
            return status
    raise AssertionError("it does not end")
