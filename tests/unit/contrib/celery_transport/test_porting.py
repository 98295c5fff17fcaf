"""A task that was ported under its old name receives a message from Celery."""

from tests.unit.client.celery_payloads import payload
from tq import App, step
from tq.contrib.celery_transport.replays import check_replays
from tq.testing import memory_broker


def test_celery_message_waits_for_a_celery_worker_and_is_kept() -> None:
    app, message = App(), payload((1, 2))

    @app.task(name="shop.add")
    def add(x: int, y: int) -> int:
        return x + y

    with memory_broker() as broker:
        broker.run(app)
        id = app.client.submit("shop.add", message, content_type="application/json").id
        broker.advance(30)
        assert app.client.get(id).state == "scheduled"
        broker.advance(3600)
        task = app.client.get(id)
    assert (task.state, task.payload) == ("dead", message)
    assert "keep a Celery worker" in str(task.error)


def test_durable_task_pauses_before_it_sends_a_celery_task_outside_a_step() -> None:
    app, sent = App(), []

    def send(name: str) -> None:
        check_replays(name)
        sent.append(name)

    @app.durable_task(name="sell")
    def sell() -> None:
        step(send, name="send")("inside")
        send("outside")

    with memory_broker() as broker:
        broker.run(app)
        handle = sell.submit()
        broker.advance(5)
        assert (sent, handle.status().reason) == (["inside"], "diverged")
