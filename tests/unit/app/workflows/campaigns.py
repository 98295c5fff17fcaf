"""A task that returns a workflow, and ways to interrupt its submission."""

from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace
from uuid import UUID

import pytest

from tq import App, Backpressure, BrokerUnavailable, ClientMiddleware, current, group, limits
from tq.testing import memory_broker
from tq.verdicts import Stopped

BATCH = 3
USERS = list(range(10))
SHAPES = {
    "group": lambda send, users: group(send.task(user) for user in users),
    "small group": lambda send, users: group(send.task(user) for user in users[:2]),
    "task": lambda send, users: send.task(users[0]),
    "chain": lambda send, users: chain(send, users),
    "nested": lambda send, users: group(group(map(send.task, half)) for half in (users[:5], users[5:])),
    "two groups": lambda send, users: group(map(send.task, users[:2])).then(group(map(send.task, users[2:]))),
    "keys": lambda send, users: group(send.options(idempotency_key=f"to:{user}").task(user) for user in users),
    "ids": lambda send, users: group(send.options(id=str(UUID(int=user + 1))).task(user) for user in users),
    "computed delays": lambda send, users: group(map(send.options(delay=current().fence).task, users)),
}
RESULTS = {"small group": [0, 1], "task": 0, "chain": 9, "nested": [USERS[:5], USERS[5:]], "two groups": USERS[2:]}
SIZES = {"small group": 2, "task": 1}


def chain(send, users):
    workflow = send.task(users[0])
    for user in users[1:]:
        workflow = workflow.then(send.task(user))
    return workflow


def lose_reply(_rig):
    raise BrokerUnavailable("no broker responded", detail={"sent": True})


def fail(_rig):
    raise Backpressure("the broker is overloaded")


def kill(rig):
    rig.broker.worker(rig.app, queues=["plan"])
    rig.planner.kill()


def time_out(_rig):
    current().wait_cancelled(1000)
    raise Stopped


def cancel(rig):
    rig.broker.client.cancel(current().id)
    time_out(rig)


class Disturb(ClientMiddleware):
    """Calls ``action`` once, when the broker has accepted the task number ``after`` of the workflow."""

    type = "send"

    def __init__(self, action, after):
        self.action, self.after, self.numbers = action, after, count(1)

    def after_submit(self, spec, submitted):
        if spec.type == self.type and next(self.numbers) == self.after:
            self.action()


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", BATCH)


@contextmanager
def campaign(
    shape, action=fail, *, after=2 * BATCH, audiences=(USERS,), edition=2027, key=None, middleware=(), **options
):
    """Yield a rig whose task ``plan`` returns a workflow. The attempts take ``audiences`` in turn."""
    rig = SimpleNamespace(sent=[], runs=0)
    app = rig.app = App(edition=edition, worker_middleware=middleware)

    @app.task(name="send", queue="send")
    def send(user: int) -> int:
        rig.sent.append(user)
        return user

    def build():
        rig.runs += 1
        return SHAPES.get(shape, shape)(send, audiences[min(rig.runs, len(audiences)) - 1])

    async def abuild():
        return build()

    function = abuild if "runtime" in options else build
    rig.plan, rig.send = app.task(name="plan", queue="plan", timeout=5, **options)(function), send
    with memory_broker(lease=3) as rig.broker:
        key = key and rig.broker.client.create_key("app", "worker", queues=key).key
        rig.disturb = Disturb(lambda: action(rig), after)
        with app.use(rig.broker.new_client(api_key=key, middleware=[rig.disturb])):
            rig.planner = rig.broker.worker(app, queues=["plan"])
            yield rig


def finish(rig):
    rig.broker.worker(rig.app, queues=["send"])
    rig.broker.run_until_done()
