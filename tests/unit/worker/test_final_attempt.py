"""The worker's log reports a task as dead exactly if the broker has made it dead."""

from types import SimpleNamespace

import pytest
import trio

from tests.unit.worker.jobs import create_context
from tq import App, Fatal, Retry, Stopped, current, step
from tq.attempt.requests import AppendSteps
from tq.protocol.outcomes import FailureBody, build_failure
from tq.testing import memory_broker
from tq.worker.attempts.attempt import RunningAttempt, will_retry
from tq.worker.executors.pipe_requests import Relay


def fail(error=OSError):
    raise error("no")


def hang():
    current().wait_cancelled(3600)


async def fail_when_stopped():
    try:
        await trio.sleep_forever()
    finally:
        fail()


def fail_after_progress():
    for number in range(3):
        step(name="work")(lambda _number: None)(number)
        if number == current().attempt - 1:
            fail()


def run_to_the_end(function, *, cancel=False, **options):
    """Return the task's final state, and the ``state`` field of each line about one of its attempts."""
    app = App(runtime="trio")
    task = app.task(name="task", retry=Retry(max_attempts=1 if cancel else 2), **options)(function)
    with memory_broker() as broker:
        worker, handle = broker.run(app), task.submit()
        broker.advance(1)
        if cancel:
            handle.cancel()
        broker.advance(120)
        lines = [fields for event, fields in worker.log_events if event in ("attempt failed", "stopping handler")]
        return handle.status().state, [fields.get("state") for fields in lines]


@pytest.mark.parametrize(
    ("function", "options", "states"),
    [
        (lambda: fail(OSError), {}, [None, "dead"]),
        (lambda: fail(Fatal), {}, ["dead"]),
        (lambda: fail(Stopped), {}, [None, "dead"]),
        (lambda: fail(KeyError), {"give_up_on": KeyError}, ["dead"]),
        (hang, {"timeout": 5}, [None, "dead"]),
        (hang, {"deadline": 5}, ["dead"]),
        (fail_after_progress, {}, [None, None, "dead"]),
    ],
)
def test_only_the_last_line_reports_the_death(function, options, states):
    assert run_to_the_end(function, **options) == ("dead", states)


@pytest.mark.parametrize("has_progressed", [False, True])
def test_progress_in_a_child_process_resets_the_attempt_count(has_progressed):
    context = create_context()
    context.attempt, context.max_attempts, context.channel = 2, 2, SimpleNamespace(send=lambda *_: None)
    attempt = RunningAttempt(context.id_bytes, context.fence, b"", None, context)
    Relay(attempt, [].append).forward(context.fence, 0, AppendSteps(0, [(b"\0\0", None, has_progressed)]))
    assert will_retry(attempt, FailureBody.decode(build_failure("OSError", "", "").body)) is has_progressed


def test_cancelled_task_is_not_reported_as_dead():
    assert run_to_the_end(fail_when_stopped, cancel=True) == ("cancelled", [None, None])
