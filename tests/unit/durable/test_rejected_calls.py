"""A replay raises the stored rejection of a submission or signal, even if the broker would now accept the call."""

import pytest

from tq import App, BatchRefused, QueueFull, sleep
from tq.testing import memory_broker


@pytest.mark.parametrize("kind", ["task", "batch", "signal"])
def test_replay_does_not_repeat_a_rejected_call(kind):
    app, errors = App(), []
    wake = app.signal("wake", int)

    @app.task(name="child", queue="small", delay=86_400)
    async def child(number: int) -> None: ...

    calls = {
        "task": lambda: child.asubmit(1),
        "batch": lambda: child.asubmit_many([(1,), (2,)], atomic=True),
        "signal": lambda: wake.asend_with_start(child.options(unique="k").task(1), 1),
    }

    @app.durable_task(name="job")
    async def job() -> None:
        try:
            await calls[kind]()
        except (QueueFull, BatchRefused) as error:
            errors.append(type(error))
        await sleep(3600)

    with memory_broker() as broker:
        broker.run(app)
        broker.client.set_queue("small", max_length=1)
        filler = child.submit(0)
        handle = job.submit()
        broker.advance(600)
        (rejection,) = errors
        broker.client.set_queue("small", max_length=10)
        handle.result(timeout=7200)
        assert errors == [rejection] * 2
        assert [task.id for task in broker.client.list_all(type="child")] == [filler.id]
