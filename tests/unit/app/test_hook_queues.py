"""A completion hook also applies in queues that none of its workers has served."""

import pytest

from tq import App, Finished
from tq.testing import memory_broker


def declare(released, *, has_hook=True, queue="orders", states=("dead", "cancelled")):
    app = App()
    checkout = app.task(name="checkout", queue=queue, deadline=60)(lambda: None)
    if has_hook:

        @app.on_finished(checkout, name="release", queue="hooks", states=states)
        def release(task: Finished[None]) -> None:
            released.append(task.id)

    return checkout


@pytest.mark.parametrize("queue", ["urgent", "default"])
@pytest.mark.parametrize("case", ["deadline", "cancellation", "workers are down"])
def test_a_task_in_an_unserved_queue_triggers_its_hook(queue, case):
    checkout = declare(released := [])
    with memory_broker() as broker:
        worker = broker.run(checkout.app)
        broker.run_until_idle()
        handle = checkout.options(queue=queue).submit()
        if case == "cancellation":
            broker.client.cancel(handle.id)
        if case == "workers are down":
            worker.stop()
            broker.advance(120)
            broker.run(checkout.app)
        broker.advance(120)
    assert released == [handle.id]


@pytest.mark.parametrize("case", ["other state", "hook was deleted", "hook was removed", "queue of another app"])
def test_a_task_in_an_unserved_queue_triggers_no_hook_that_does_not_apply(case):
    checkout = declare(released := [], states=["completed"] if case == "other state" else ["dead"])
    with memory_broker() as broker:
        if case == "queue of another app":
            other = broker.run(declare(released, has_hook=False, queue="urgent").app)
            broker.run_until_idle()
            other.stop()
        worker = broker.run(checkout.app)
        broker.run_until_idle()
        if case == "hook was deleted":
            worker.stop()
            broker.run(declare(released, has_hook=False).app)
        if case == "hook was removed":
            broker.client.remove_hooks("checkout")
        broker.run_until_idle()
        handle = checkout.options(queue="urgent").submit()
        broker.advance(120)
        assert (handle.status().state, broker.client.list(type="release").tasks) == ("dead", [])
