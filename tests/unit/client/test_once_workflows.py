"""A workflow reports the outcome that a single task would report under ``Client.once``."""

import pytest

from tq import App, group
from tq.testing import memory_broker


@pytest.mark.parametrize(
    "build",
    [
        lambda task: task.task(1),
        lambda task: task.task(1).then(task),
        lambda task: group([task.task(1), task.task(2)]),
        lambda task: group([task.task(1)]).then(task),
    ],
    ids=["call", "chain", "group", "chord"],
)
def test_workflow_that_is_repeated_under_once_is_a_duplicate(build):
    app = App()
    workflow, outcomes = build(app.task(name="echo")(lambda value: value)), []
    with memory_broker() as broker:
        for _ in range(2):
            with app.use(broker.client.once("event")):
                outcomes.append(workflow.submit().outcome)
    assert outcomes == ["created", "duplicate"]
