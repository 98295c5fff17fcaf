"""Test support: a broker backed by the real state machine, and a worker that runs ready tasks on demand."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from tests.unit.client.fake_broker import FakeBroker
from tests.unit.client.machine_broker import MachineBroker
from tq import App
from tq.attempt.outcomes import MISMATCHED
from tq.model.enums import COMPLETE, FAIL, SNOOZE
from tq.protocol.outcomes import AttemptOutcome
from tq.worker.context import Context
from tq.worker.executors.invoke import ainvoke, invoke


@contextmanager
def broker() -> Iterator[FakeBroker]:
    with FakeBroker(MachineBroker()) as fake:
        yield fake


class Worker:
    """Runs an app's handlers through the real worker's invocation code, and reports their outcomes."""

    def __init__(self, app: App) -> None:
        self.app = app

    def run(self) -> list[AttemptOutcome]:
        """Run all ready tasks, and return their outcomes."""
        handlers = self.app.handlers
        outcomes = []
        with self.app.client.register_worker(handlers.types, ["default", "mail", "q"]) as session:
            while grants := session.claim(100):
                for grant in grants:
                    context = Context(
                        grant.raw_id,
                        grant.type,
                        grant.queue,
                        grant.attempt,
                        grant.crashes,
                        grant.fence,
                        None,
                        grant.headers,
                        content_type=grant.content_type,
                    )
                    handler = handlers.get(grant.type)
                    assert handler is not None
                    if handler.is_async:
                        outcome = trio.run(ainvoke, handler, grant.payload, context, trio.Cancelled)
                    else:
                        outcome = invoke(handler, grant.payload, context)
                    if outcome[0] == MISMATCHED:  # A worker fails the task if no matching worker takes it in time.
                        outcome = (FAIL, outcome[1])
                    outcomes.append(outcome)
                    session.report_many([[grant.raw_id, grant.fence, *outcome]])
        return outcomes


def completed(outcomes: AttemptOutcome) -> tuple[str, bytes]:
    """Assert that an outcome is a completion, and return its content type and result."""
    assert outcomes[0] == COMPLETE, outcomes
    content_type, data = outcomes[1]
    return content_type, data


def failed(outcomes: AttemptOutcome) -> tuple[str, str, bool]:
    """Assert that an outcome is a failure, and return its error type, message and whether it is permanent."""
    assert outcomes[0] == FAIL, outcomes
    error, permanent, *_ = outcomes[1]
    return error[0], error[1], permanent


__all__ = ["SNOOZE", "Worker", "broker", "completed", "failed"]
