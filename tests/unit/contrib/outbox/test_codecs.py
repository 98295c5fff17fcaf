"""The relay recognizes a repeated task whose payload has other bytes."""

import enum
from contextlib import nullcontext

import pytest

from tests.support.outbox import begin_outbox
from tests.unit.app.custom_codecs import Randomized
from tests.unit.contrib.outbox.fixtures import broker, connection, rows, url
from tq import App, Conflict
from tq.contrib.outbox import Relay
from tq.serialization.enum_names import omitting_checksums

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


@pytest.mark.parametrize("through_outbox", [False, True])
@pytest.mark.parametrize("change", ["upgrade", "upgrade after a purge", "rename", "other member"])
def test_enum_checksums_do_not_make_a_repeat_conflict(url, connection, broker, change, through_outbox):
    def declare(members):
        def pay(state): ...

        pay.__annotations__ = {"state": (states := enum.Enum("State", members))}
        broker.use(own := App())
        return own.task(name="pay")(pay).options(idempotency_key="k"), states

    pay, states = declare("NEW PAID")
    with omitting_checksums() if change.startswith("upgrade") else nullcontext():
        original = pay.submit(states(2))
    if change == "upgrade after a purge":
        original.cancel()
        broker.client.purge(original.id)
    pay, states = declare("NEW SETTLED" if change == "rename" else "NEW PAID")
    member = states(1 if change == "other member" else 2)
    if through_outbox:
        with connection, begin_outbox(connection):
            pay.submit(member)
        Relay(url, pay.app).send()
        assert rows(connection) == (change == "other member")
    else:
        with pytest.raises(Conflict) if change == "other member" else nullcontext():
            assert pay.submit(member).outcome == "duplicate"
    assert len(broker.client.list().tasks) == (change != "upgrade after a purge")
