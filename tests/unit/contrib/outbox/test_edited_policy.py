"""A deferred repeat is a duplicate although a deploy has edited the task's policy."""

import pytest

from tests.support.outbox import begin_outbox
from tests.unit.app.client_middleware import RequestId
from tests.unit.app.edited_declarations import EDITS, FORMS, declare
from tests.unit.contrib.outbox.fixtures import broker, connection, rows, url
from tq.contrib.outbox import Relay

__all__ = ["broker", "connection", "url"]


@pytest.fixture
def deliver(url, connection, broker):
    """Return a function that submits through the outbox, and returns the numbers of tasks and of remaining rows."""

    def deliver(options, submit, middleware=()):
        app, task = declare(options)
        with app.use(broker.new_client(middleware=middleware)):
            with connection, begin_outbox(connection):
                submit(task)
            Relay(url, app).send()
        return len(list(broker.client.list_all())), rows(connection)

    return deliver


@pytest.mark.parametrize(
    ("form", "edit"), [*[("key", edit) for edit in EDITS], *[(form, "change") for form in FORMS if form != "key"]]
)
@pytest.mark.parametrize("middleware", [[], [RequestId()]], ids=["plain", "volatile header"])
def test_repeat_is_delivered_as_a_duplicate(deliver, form, edit, middleware):
    first, repeat = [deliver(options, FORMS[form], middleware) for options in EDITS[edit]]
    assert repeat == first == (first[0], 0)


def test_other_arguments_are_still_a_conflict(deliver):
    deliver({"timeout": 30}, lambda task: task.options(idempotency_key="k").submit(1))
    assert deliver({"timeout": 60}, lambda task: task.options(idempotency_key="k").submit(2)) == (1, 1)
