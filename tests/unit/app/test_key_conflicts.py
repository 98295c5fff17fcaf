"""A unique key that a task of another type holds."""

import json
import sqlite3
from contextlib import closing, nullcontext

import pytest

from tests.support.outbox import begin_outbox
from tests.unit.cli.fake import run
from tq import App, Conflict, CronSpec, TaskSpec, Unique, group, sleep
from tq.contrib.outbox import Relay, create_tables
from tq.testing import memory_broker

app = App()
poke = app.signal("poke", int)
DAY = 86_400


@app.durable_task(name="fulfil")
def fulfil() -> None:
    sleep(DAY)


@app.durable_task(name="ship")
def ship() -> None: ...


@pytest.fixture
def broker():
    with memory_broker() as broker:
        broker.run(app)
        yield broker


def hold_purged(broker):
    holder = fulfil.options(unique=Unique("k", seconds=60)).submit()
    holder.cancel(wait=30)
    broker.client.purge(holder.id)


HOLDERS = {
    "suspended": lambda broker: fulfil.options(unique="k").submit(),
    "in another queue": lambda broker: fulfil.options(unique="k", queue="other").submit(),
    "until it starts": lambda broker: fulfil.options(unique=Unique("k", during="pending"), delay=60).submit(),
    "timed": lambda broker: fulfil.options(unique=Unique("k", seconds=60)).submit(),
    "timed and purged": hold_purged,
}
SUBMISSIONS = {
    "task": lambda: ship.options(unique="k").submit(),
    "timed key": lambda: ship.options(unique=Unique("k", seconds=5)).submit(),
    "idempotency key": lambda: ship.options(unique="k", idempotency_key="i").submit(),
    "group": lambda: group([ship.task(), ship.options(unique="k").task()]).submit(),
    "signal": lambda: poke.send_with_start(ship.options(unique="k").task(), 1),
}


@pytest.mark.parametrize("hold", HOLDERS.values(), ids=HOLDERS)
@pytest.mark.parametrize("submit", SUBMISSIONS.values(), ids=SUBMISSIONS)
def test_submission_raises_and_creates_nothing(broker, hold, submit):
    hold(broker)
    broker.advance(1)
    with pytest.raises(Conflict):
        submit()
    assert not broker.client.list(type="ship").tasks
    assert fulfil.options(unique="k").submit().outcome == "duplicate"


@pytest.mark.parametrize("submit", SUBMISSIONS.values(), ids=SUBMISSIONS)
def test_error_names_the_holder(broker, submit):
    fulfil.options(unique="k").submit()
    with pytest.raises(Conflict, match="'fulfil'") as raised:
        submit()
    assert raised.value.detail["field"] == "unique"


def test_batch_rejects_only_the_other_type(broker):
    specs = [TaskSpec(name, unique="k", delay=DAY) for name in ("fulfil", "ship", "fulfil")]
    assert [each.outcome for each in broker.client.submit_many(specs)] == ["created", "conflict", "duplicate"]


def test_key_is_free_for_another_type_when_its_holder_has_finished(broker):
    ship.options(unique="k").submit().result()
    assert fulfil.options(unique="k").submit().outcome == "created"


def test_outbox_keeps_the_row_as_rejected(broker, tmp_path):
    fulfil.options(unique="k").submit()
    create_tables(url := f"sqlite:///{tmp_path}/shop.db")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        with connection, begin_outbox(connection):
            ship.options(unique="k").submit()
        Relay(url, app).send()
        ((error,),) = connection.execute("SELECT error FROM tq_outbox").fetchall()
    assert error.startswith(Conflict.code)


def test_schedule_fails_the_doctor_until_a_run_is_accepted(broker):
    def problems():
        findings = json.loads(run(nullcontext(broker.client), "doctor", "--output", "json").stdout)["findings"]
        return [row["about"] for row in findings if row["state"] == "wrong"]

    holder = fulfil.options(unique="k").submit()
    broker.client.set_cron_spec(CronSpec("nightly", "* * * * *", ship.options(unique="k").spec()))
    broker.advance(61)
    assert problems() == ["schedule"]
    holder.cancel()
    broker.advance(61)
    assert problems() == []
