"""A task in the worker's hands."""

from __future__ import annotations

from tests.unit.worker.jobs import create_attempt
from tests.unit.worker.rig import create_handlers
from tq.worker.attempts.attempt import StopReason


def test_it_begins_with_nothing_against_it() -> None:
    job = create_attempt(create_handlers(), "t", number=3)
    assert (job.stop_reason, job.is_finished, job.is_abandoned, job.executor_handle) == (None, False, False, None)
    assert repr(job) == "<Job t 00000000-0000-0000-0000-000000000003>"


def test_each_reason_to_stop_reads_as_one() -> None:
    assert {why.name for why in StopReason} == {"CANCEL", "TIMEOUT", "DEADLINE", "LOST", "QUIT", "SUSPENDED"}
    assert all(why.value for why in StopReason)
