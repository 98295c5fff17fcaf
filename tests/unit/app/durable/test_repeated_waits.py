"""A wait for a prepared call that is already submitted submits it again, and causes a warning."""

from __future__ import annotations

from contextlib import suppress

import pytest

from tq import App, Fatal, Retry, TaskFailed, WaitTimeout, first, sleep, step
from tq.testing import memory_broker


def time_out(call):
    with suppress(WaitTimeout):
        call.result(timeout=30)


def fail(call):
    with suppress(TaskFailed):
        call.result()


# The name, the child's options, the earlier use of the call, the number of children, and whether tq warns.
CASES = [
    ("timeout", {"delay": 60}, time_out, 2, True),
    ("lost race", {"delay": 60}, lambda call: first(call, 30), 2, True),
    ("won race", {}, lambda call: first(call, 30), 2, True),
    ("submission", {}, lambda call: call.submit(), 2, True),
    ("polling", {}, lambda call: call.result(), 2, False),
    ("retrying", {"headers": {"fails": "yes"}}, fail, 2, False),
    ("idempotency key", {"delay": 60, "idempotency_key": "one"}, time_out, 1, False),
    ("replay", {"delay": 60}, lambda _call: sleep(3600), 1, False),
]


@pytest.mark.parametrize(("name", "options", "use", "count", "warns"), CASES, ids=[case[0] for case in CASES])
def test_second_wait_for_a_prepared_call(name, options, use, count, warns, caplog):
    app, runs = App(), []

    @app.task(name="ticket")
    def ticket() -> None:
        runs.append("ticket")
        if "headers" in options:
            raise Fatal("sold out")

    call = ticket.options(**options).task()  # All runs of the task share this object.

    @app.durable_task(name=f"issue-{name.replace(' ', '-')}")
    def issue() -> None:
        use(call)
        fail(call)

    with memory_broker() as broker:
        broker.run(app)
        issue.submit().result()
        broker.advance(120)
    assert len(runs) == count
    assert sum("`asubmit()`" in message for message in caplog.messages) == warns


def test_retry_does_not_count_as_a_second_wait(caplog):
    app, attempts = App(), []
    call = app.promise("approval", bool).task()

    @step(name="pay")
    def pay() -> None:
        attempts.append("pay")
        if len(attempts) == 1:
            raise OSError

    @app.durable_task(name="retried", retry=Retry(max_attempts=2))
    def review() -> None:
        time_out(call)
        pay()

    with memory_broker() as broker:
        broker.run(app)
        review.submit().result()
    assert len(attempts) == 2
    assert not any("`asubmit()`" in message for message in caplog.messages)
