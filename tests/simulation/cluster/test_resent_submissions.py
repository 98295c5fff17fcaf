"""A lost response does not change the outcome that a submission reports."""

import pytest

from tq import App, group
from tq.broker.core.connection import Connection
from tq.protocol import messages as m
from tq.testing import memory_broker

ID = "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"
FORMS = {
    "task": lambda first, _other: [first.submit(1)],
    "batch": lambda first, _other: first.submit_many([(1,)]),
    "prepared call": lambda first, _other: [first.task(1).submit()],
    "chain": lambda first, other: first.task(1).then(other).submit().steps,
    "group": lambda first, other: [group([first.task(1), other.task(2)]).submit()],
}


@pytest.fixture
def task():
    app = App()
    with memory_broker() as broker:
        broker.use(app)
        yield app.task(name="echo")(lambda value: value)


def lose_next_response(patch):
    send = Connection.send

    def lose(connection, message):
        if isinstance(message, m.SubmitReply):
            patch.setattr(Connection, "send", send)
            connection.close()
        else:
            send(connection, message)

    patch.setattr(Connection, "send", lose)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("options", [{}, {"unique": "a"}, {"idempotency_key": "a"}], ids=str)
def test_new_work_is_created(task, form, options, monkeypatch):
    lose_next_response(monkeypatch)
    assert {handle.outcome for handle in FORMS[form](task.options(**options), task)} == {"created"}


@pytest.mark.parametrize("form", ["task", "batch", "prepared call"])
@pytest.mark.parametrize("options", [{"id": ID}, {"unique": "a"}, {"idempotency_key": "a"}], ids=str)
def test_repeated_work_is_a_duplicate(task, form, options, monkeypatch):
    (first,) = FORMS[form](task.options(**options), task)
    lose_next_response(monkeypatch)
    (second,) = FORMS[form](task.options(**options), task)
    assert (second.outcome, second.id) == ("duplicate", first.id)


def test_repeated_call_of_an_idempotent_client_is_a_duplicate(task):
    assert [task.app.client.once("a").submit("echo").outcome for _ in range(2)] == ["created", "duplicate"]
