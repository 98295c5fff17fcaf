"""Rolling deployments, in which tasks of one code version meet workers of another, and permanent failures."""

import dataclasses
from collections.abc import Callable
from typing import Any

import pytest

from tq import App, Retry, TaskFailed
from tq.testing import memory_broker

DAY_S = 24 * 3600


def old() -> App:
    app = App()

    @app.task(name="send", retry=Retry(max_attempts=1))
    def send(to: str, body: str = "") -> str:
        return f"old: {to} {body}"

    return app


def new() -> App:
    """The new version, in which ``body`` was renamed to ``text``."""
    app = App()

    @app.task(name="send", retry=Retry(max_attempts=1))
    def send(to: str, text: str, urgent: bool = False) -> str:
        return f"new: {to} {text}"

    return app


@pytest.mark.parametrize(
    ("submits", "runs", "payload", "result"),
    [(new, old, {"to": "a", "text": "hi"}, "new: a hi"), (old, new, {"to": "a", "body": "hi"}, "old: a hi")],
    ids=["the page is newer", "the worker is newer"],
)
def test_task_waits_for_a_worker_with_a_matching_signature(
    submits: Callable[[], App], runs: Callable[[], App], payload: dict[str, Any], result: str
) -> None:
    own_app = submits()
    with memory_broker() as broker:
        broker.use(own_app)
        broker.worker(runs())
        handle = own_app.tasks["send"].submit(**payload)
        broker.advance(60)
        info = handle.status()
        assert (info.state, info.attempt, info.crashes) == ("scheduled", 0, 0)
        broker.worker(own_app)
        assert handle.result(timeout=120) == result
        assert handle.status().attempt == 1


def test_task_fails_if_no_matching_worker_appears() -> None:
    own_app = new()
    with memory_broker() as broker:
        broker.use(own_app)
        broker.worker(old())
        handle = own_app.tasks["send"].submit("a", "hi")
        with pytest.raises(TaskFailed, match="has no argument 'text'"):
            handle.result(timeout=2 * DAY_S)
        assert DAY_S <= (broker.now.timestamp() - (handle.status().created_at or 0)) < 1.1 * DAY_S


def test_unreadable_payload_fails_immediately() -> None:
    own_app = new()
    with memory_broker() as broker:
        broker.run(own_app)
        with pytest.raises(TaskFailed, match="is not valid JSON"):
            own_app.handle(broker.client.submit("send", b"{", content_type="application/json").id).result(timeout=1)


def test_task_waits_for_a_worker_with_matching_class_fields() -> None:
    def version(*fields: str) -> App:
        app = App()
        kind = dataclasses.make_dataclass("Mail", [(name, str) for name in fields])

        def send(mail: Any) -> str:
            return ",".join(fields)

        send.__annotations__["mail"] = kind
        app.task(name="send")(send)
        return app

    with memory_broker() as broker:
        broker.worker(version("to", "body"))
        task = broker.client.submit("send", b'{"mail": {"to": "a", "text": "hi"}}', content_type="application/json")
        broker.advance(60)
        right = version("to", "text")
        broker.use(right)
        broker.worker(right)
        assert right.handle(task.id).result(timeout=120) == "to,text"


def test_explain_reports_why_a_task_was_not_retried() -> None:
    app = App()

    class CardRefused(Exception):
        pass

    @app.task(retry_on=ConnectionError)
    def charge() -> None:
        raise CardRefused("no funds")

    with memory_broker() as broker:
        broker.run(app)
        handle = charge.submit()
        broker.run_until_done()
        assert "not be retried: CardRefused is not in retry_on; last error: " in handle.explain().why
