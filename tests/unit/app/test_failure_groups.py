"""A failure group reports when its tasks have different messages."""

import pytest

from tq import App, Fatal
from tq.testing import memory_broker

LONG = "x" * 200


@pytest.mark.parametrize(
    ("messages", "differing", "other_message"),
    [
        (["busy", "busy"], 0, ""),
        (["busy", "busy", "", ""], 2, "busy"),
        (["ana: no such user", "bob: try later", "eve: no such user", "joe: no such user"], 3, "bob: try later"),
        ([LONG + "a", LONG + "b"], 1, LONG),
    ],
    ids=["equal", "empty", "two causes", "long"],
)
def test_differing_messages(messages, differing, other_message):
    app = App()

    @app.task
    def send(message: str) -> None:
        raise Fatal(message)

    with memory_broker() as broker:
        broker.run(app)
        for message in messages:
            send.submit(message)
            broker.advance(1)
        [group] = app.client.failures()
    assert (group.message, group.differing, group.other_message) == (messages[-1][:200], differing, other_message)
