"""A task that was ported under its old name receives a message from Celery."""

from tests.unit.client.celery_payloads import payload
from tq import App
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
