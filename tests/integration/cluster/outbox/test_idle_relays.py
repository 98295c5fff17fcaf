"""Only one of several equivalent relays polls an idle outbox. The database is real, and the time is virtual."""

from contextlib import closing

import psycopg
import pytest

from tests.support.outbox import begin_outbox
from tests.support.postgresql import postgresql
from tq.contrib.outbox import Relay, create_tables
from tq.contrib.outbox.postgresql import Postgresql
from tq.contrib.outbox.relay import MEASURE_INTERVAL_MS, POSTGRESQL_POLL_S
from tq.contrib.outbox.relay_lease import LEASE_MS
from tq.contrib.outbox.worker_relay import WorkerRelay
from tq.system import RealClock
from tq.testing import memory_broker

TAKEOVER_S = (LEASE_MS + MEASURE_INTERVAL_MS) / 1000 + 1


@pytest.fixture(scope="module")
def url():
    with postgresql() as server:
        create_tables(server.url)
        yield server.url


class Fleet:
    def __init__(self, url, broker):
        self.url, self.broker = url, broker
        self.now_ms = RealClock().wall_ms()
        self.due_ms = {}
        self.statements = 0

    def add(self, **key):
        api_key = self.broker.client.create_key(f"key{len(self.due_ms)}", "worker", **key).key
        relay = WorkerRelay(Postgresql(self.url), self.broker.new_client(api_key=api_key))
        self.due_ms[relay] = self.now_ms + len(self.due_ms)
        return relay

    def run(self, seconds):
        until_ms = self.now_ms + round(seconds * 1000)
        while self.due_ms[relay := min(self.due_ms, key=self.due_ms.get)] <= until_ms:
            self.now_ms = self.due_ms[relay]
            self.due_ms[relay] += round(relay._tick(needs_tables=False) * 1000)
        self.now_ms = until_ms

    def delivers_within(self, seconds, queue="default"):
        with psycopg.connect(self.url) as connection, begin_outbox(connection):
            id = self.broker.client.submit("ship", queue=queue).id
        self.run(seconds)
        return self.broker.client.states([id]) == ["pending"]


@pytest.fixture
def fleet(url, monkeypatch):
    with memory_broker() as broker:
        fleet, run = Fleet(url, broker), Postgresql.run

        def count(database, sql, *values):
            fleet.statements += 1 + sql.count(";")
            return run(database, sql, *values)

        monkeypatch.setattr(Postgresql, "run", count)
        for name in ("wall_ms", "monotonic_ms"):
            monkeypatch.setattr(RealClock, name, lambda _: fleet.now_ms)
        yield fleet
        for relay in fleet.due_ms:
            relay._database.close()
        with closing(Postgresql(url)) as database:
            database.run("TRUNCATE tq_outbox, tq_outbox_relay")


def test_twenty_idle_relays_send_at_most_twenty_statements_per_second(fleet):
    for _ in range(20):
        fleet.add()
    for _ in range(2):  # The relays also become quiet again after a row.
        fleet.run(10)
        fleet.statements = 0
        fleet.run(60)
        assert fleet.statements <= 20 * 60
        assert fleet.delivers_within(POSTGRESQL_POLL_S)


@pytest.mark.parametrize("is_killed", [False, True])
def test_another_relay_takes_over_the_polling(fleet, is_killed):
    first, _second = fleet.add(), fleet.add()
    fleet.run(1)
    del fleet.due_ms[first]
    first._shut_down(reports=not is_killed)
    assert fleet.delivers_within(MEASURE_INTERVAL_MS / 1000)
    fleet.run(TAKEOVER_S)
    for _ in range(2):
        fleet.run(2)
        assert fleet.delivers_within(POSTGRESQL_POLL_S)


def test_relay_with_other_rights_keeps_polling(fleet):
    fleet.add(queues=["mail"])
    fleet.add(queues=["reports"])
    for queue in ("mail", "reports"):
        fleet.run(12)
        assert fleet.delivers_within(2 * POSTGRESQL_POLL_S, queue)


def test_script_does_not_wait_for_the_polling_relay(fleet):
    fleet.add()
    fleet.run(1.1)
    assert not fleet.delivers_within(0)
    assert Relay(fleet.url, fleet.broker.client).send() == 1
