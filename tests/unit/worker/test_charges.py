"""What an attempt tells the broker about its named limits, given what its grant has paid for."""

import pytest

from tests.unit.app.steps_rig import TASK_ID, DurableTaskRig
from tq import App, Snooze, step
from tq.attempt.charges import AttemptCharges
from tq.attempt.requests import Acquire, Acquired, Pause, Settle, Settled
from tq.model.enums import COMPLETE, LIMITED, SNOOZE
from tq.model.named_limits import FIRST_REQUEST, PREPAID_CHARGE, TASK_CHARGE, LimitUse
from tq.worker.context import Context
from tq.worker.executors import pipe_protocol
from tq.worker.executors.invoke import invoke
from tq.worker.executors.pipe_requests import PendingRequests, decode_request

app = App()
tokens = app.limit("tokens", rate="1/s")
ask = step(name="ask", limits=[tokens.cost(len)])(lambda text: None)


@app.durable_task(name="asks")
def asks(text: str) -> None:
    for word in text.split():
        ask(word)


@app.task(name="spends", limits=[tokens.cost(5).per(lambda text: text)])
def spends(text: str) -> None:
    if text == "rejected":
        raise Snooze(3, pause=tokens)
    tokens.used(9)


class ClosedLimits(DurableTaskRig):
    """A broker whose limits never open. Requests pass through the encoding that a child process uses."""

    def send(self, context, request, done):
        if not isinstance(request, Acquire | Settle):
            super().send(context, request, done)
            return
        data = []
        PendingRequests(lambda frame: data.append(pipe_protocol.pack(frame))).send(context.fence, request)
        self.requests.extend(map(decode_request, pipe_protocol.Unpacker().feed(*data)))
        done(Acquired(False, 60_000) if isinstance(request, Acquire) else Settled(0, 0))


@pytest.mark.parametrize(
    ("task", "text", "granted", "kind", "requests"),
    [
        (asks, "abc", [[], [["tokens", None, 7]]], COMPLETE, [Settle(PREPAID_CHARGE, {"tokens": 3}, False, None)]),
        (asks, "", [[], [["tokens", None, 7]]], COMPLETE, [Settle(PREPAID_CHARGE, {}, True, None)]),
        (
            asks,
            "a bc",
            [[], [["tokens", None, 1]]],
            LIMITED,
            [
                Settle(PREPAID_CHARGE, {}, False, None),
                Acquire(
                    FIRST_REQUEST, (LimitUse("tokens", None, 2),), 0, True, "ask", (("tokens", "rate", "1/s", False),)
                ),
            ],
        ),
        (spends, "ana", [[["tokens", "ana", 5]], []], COMPLETE, [Settle(TASK_CHARGE, {"tokens": 9}, False, None)]),
        (
            spends,
            "rejected",
            [[["tokens", "bob", 5]], []],
            SNOOZE,
            [Settle(TASK_CHARGE, {}, False, Pause("tokens", "bob", 3_000))],
        ),
        (spends, "ana", [[], []], LIMITED, []),
    ],
)
def test_attempt_settles_its_charges(task, text, granted, kind, requests):
    broker = ClosedLimits(task, text)
    broker.requests = []
    context = Context(TASK_ID, task.name, "q", 1, 0, 1, None, {}, None, broker)
    context.charges = AttemptCharges.from_grant(context, granted)
    outcome = invoke(app.handlers.get(task.name), broker.payload, context)
    assert (outcome.kind, broker.requests) == (kind, requests)
