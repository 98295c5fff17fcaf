"""tq reports a returned workflow that may repeat an interrupted attempt's calls, and a step prevents the repeat."""

from __future__ import annotations

from itertools import count

import pytest

from tq import App, Backpressure, ClientMiddleware, group, limits, step
from tq.broker.leader.services.log_dropped_work import REPEATED_WORKFLOW_EVENT
from tq.testing import memory_broker

USERS = list(range(10))


class FailOnce(ClientMiddleware):
    """Ends the first attempt after the broker has accepted a part of its workflow."""

    def __init__(self):
        self.numbers = count(1)

    def after_submit(self, spec, submitted):
        if spec.type == "send" and next(self.numbers) == 6:
            raise Backpressure("the broker is overloaded")


@pytest.mark.parametrize(
    ("has_new_user", "selects_in_step", "is_repeated"),
    [
        (True, False, True),
        (False, False, False),
        (True, True, False),
    ],
)
def test_repeat_is_reported(monkeypatch, caplog, has_new_user, selects_in_step, is_repeated):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", 3)
    app, sent, audiences = App(), [], iter([USERS, [*USERS, 10] if has_new_user else USERS])
    send = app.task(name="send")(lambda user: sent.append(user))

    def query() -> list[int]:
        return next(audiences)

    select, declare = (step(name="query")(query), app.durable_task) if selects_in_step else (query, app.task)
    plan = declare(name="plan")(lambda: group(map(send.task, select())))
    with memory_broker() as broker, app.use(broker.new_client(middleware=[FailOnce()])):
        broker.worker(app)
        handle = plan.submit()
        handle.result(timeout=600)
        assert handle.explain().facts.get("has_repeated_workflow", False) is is_repeated
    assert (REPEATED_WORKFLOW_EVENT in caplog.text) is is_repeated
    assert is_repeated or sorted(sent) == USERS
