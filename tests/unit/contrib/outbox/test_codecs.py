"""The relay recognizes a repeated task whose codec gives different bytes each time."""

import pytest

from tests.support.outbox import begin_outbox
from tests.unit.app.custom_codecs import Randomized
from tests.unit.contrib.outbox.fixtures import broker, connection, rows, url
from tq import App
from tq.contrib.outbox import Relay

__all__ = ["broker", "connection", "url"]
app = App(codec=Randomized())


@app.task
def charge(cents: int) -> int:
    return cents


@pytest.mark.parametrize("option", [{"idempotency_key": "k"}, {"id": "00000000-0000-0000-0000-000000000001"}])
def test_repeats_are_delivered_as_duplicates(url, connection, broker, option):
    broker.use(app)
    keyed = charge.options(**option)

    def write():
        with connection, begin_outbox(connection):
            keyed.submit(1)
        Relay(url, app).send()

    write()
    write()
    original = keyed.submit(1)
    with connection, begin_outbox(connection):
        keyed.task(1).then(charge).submit()
    Relay(url, app).send()
    assert (original.outcome, len(app.client.list().tasks)) == ("duplicate", 2)
    assert rows(connection) == 0


def test_other_options_are_still_a_conflict(url, connection, broker):
    broker.use(app)
    charge.options(idempotency_key="k").submit(1)
    for options in ({}, {"priority": 1}):
        with connection, begin_outbox(connection):
            charge.options(idempotency_key="k", **options).submit(1)
    Relay(url, app).send()
    assert rows(connection) == 1


def test_repeat_of_a_purged_task_is_dropped(url, connection, broker):
    broker.use(app)
    original = charge.options(idempotency_key="k").submit(1)
    original.cancel()
    app.client.purge(original.id)
    with connection, begin_outbox(connection):
        charge.options(idempotency_key="k").submit(1)
    Relay(url, app).send()
    assert (rows(connection), app.client.list().tasks) == (0, [])
