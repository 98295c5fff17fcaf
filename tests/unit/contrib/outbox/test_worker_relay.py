"""A worker's relay leaves rows to relays with other keys, measures the outbox, and polls faster while it is busy."""

from uuid import UUID

import pytest

from tests.support.outbox import begin_outbox
from tests.unit.app.client_middleware import RequestId
from tests.unit.contrib.outbox.fixtures import app, arguments, broker, connection, double, rows, url
from tq import App
from tq.contrib.outbox import Relay, admin, relay, relay_lease, worker_relay
from tq.contrib.outbox.relay import MEASURE_INTERVAL_MS
from tq.contrib.outbox.tables import open_database
from tq.contrib.outbox.worker_relay import LEAVE_MS, WorkerRelay, open_worker_relay
from tq.errors import ConfigError
from tq.system import RealClock

__all__ = ["broker", "connection", "url"]

hidden = double.options(queue="salaries")


class Clock:
    def __init__(self):
        self.now_ms = RealClock().wall_ms()

    def wall_ms(self):
        return self.now_ms

    monotonic_ms = wall_ms


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Clock()
    for module in (relay, relay_lease):
        monkeypatch.setattr(module, "RealClock", lambda: clock)
    return clock


@pytest.fixture
def create_relay(url, broker):
    databases = []

    def create(role="worker", **restrictions):
        key = broker.client.create_key(f"key{len(databases)}", role, **restrictions).key
        databases.append(open_database(url))
        return WorkerRelay(databases[-1], broker.new_client(api_key=key))

    yield create
    for database in databases:
        database.close()


def poll(sender):
    """Send until the relay pauses, without a shutdown, which would release its lease. Return the pause."""
    return next(pause_s for _ in range(100) if (pause_s := sender._tick(needs_tables=False)))


def submit_dependents(broker):
    first = broker.client.submit("double", queue="salaries")
    second = double.options(depends_on=[first.id]).submit(2)
    double.options(depends_on=[second.id]).submit(3)


@pytest.mark.parametrize(
    ("submit", "left"),
    [
        (lambda _broker: hidden.submit_many([(2,), (3,)]), 2),
        (lambda _broker: double.task(2).then(hidden).submit(), 1),
        (lambda _broker: hidden.task(2).then(double).submit(), 1),
        (lambda _broker: double.options(depends_on=[hidden.submit(2).id]).submit(3), 2),
        (submit_dependents, 3),
    ],
    ids=["queue", "end of a chain", "start of a chain", "dependent", "indirect dependent"],
)
def test_rows_that_the_key_may_not_submit_go_to_another_relay(
    submit, left, create_relay, connection, broker, url, clock, caplog
):
    restricted = create_relay(queues=["default"])
    with connection, begin_outbox(connection):
        submit(broker)
        double.submit(1)
    poll(restricted)
    clock.now_ms += LEAVE_MS + 1
    poll(restricted)
    with connection, begin_outbox(connection):
        double.submit(4)
    poll(restricted)
    assert arguments(broker) == [b'{"number":1}', b'{"number":4}']
    assert connection.execute("SELECT sent_ms, error FROM tq_outbox").fetchall() == [(None, None)] * left
    assert any(record.levelname == "WARNING" and "API key" in record.getMessage() for record in caplog.records)
    poll(create_relay())  # No time has passed, so the lease must have been handed over.
    assert (rows(connection), admin.read_status(open_database(url)).refused) == (0, 0)


def test_key_that_may_not_submit_at_all_hands_over_the_lease(create_relay, connection, broker):
    with connection, begin_outbox(connection):
        double.submit(1)
    poll(create_relay("viewer"))
    poll(create_relay())
    assert (arguments(broker), rows(connection)) == ([b'{"number":1}'], 0)


def test_unrestricted_worker_rejects_a_row_with_an_unknown_dependency(create_relay, connection, clock):
    with connection, begin_outbox(connection):
        double.options(depends_on=["0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90"]).submit(1)
    sender = create_relay()
    poll(sender)
    clock.now_ms += MEASURE_INTERVAL_MS
    poll(sender)
    assert sender.reading == (0, 0, 1)


def test_outbox_is_measured_while_nothing_can_be_sent_but_not_while_it_is_unreadable(create_relay, connection, clock):
    with connection, begin_outbox(connection):
        double.submit_many([(1,), (2,)])
        connection.execute("UPDATE tq_outbox SET created_ms = created_ms - 3600000")
    sender = create_relay("viewer")
    for table, name, is_readable in [("tq_outbox", "other", False), ("other", "tq_outbox", True)]:
        poll(sender)
        connection.execute(f"ALTER TABLE {table} RENAME TO {name}")
        clock.now_ms += MEASURE_INTERVAL_MS
        poll(sender)
        assert (sender.reading is not None) == is_readable
    assert (sender.reading.waiting, sender.reading.oldest_s // 3600) == (2, 1)


@pytest.mark.parametrize(("quiet_ms", "pause_s"), [(0, 0.01), (250, 0.01), (1_000, 0.04), (25_000, 1), (90_000, 1)])
def test_polling_is_fast_after_a_row_and_returns_to_the_idle_rate(quiet_ms, pause_s, url, connection, broker, clock):
    sender = Relay(url, app)
    assert poll(sender) == 1
    with connection, begin_outbox(connection):
        double.submit(1)
    poll(sender)
    clock.now_ms += quiet_ms
    assert poll(sender) == pytest.approx(pause_s)
    sender.send()


def test_only_the_flag_starts_a_relay(url, monkeypatch):
    connection = {"brokers": "127.0.0.1:1"}
    monkeypatch.setenv("DATABASE_URL", url)
    assert open_worker_relay(None, app, connection) is None
    open_worker_relay("", app, connection).close()
    monkeypatch.delenv("DATABASE_URL")
    with pytest.raises(ConfigError, match="DATABASE_URL"):
        open_worker_relay("", app, connection)


def test_repeat_with_other_volatile_headers_is_delivered(url, broker, connection, monkeypatch):
    monkeypatch.setattr(worker_relay, "Client", broker.new_client)
    shop = App(middleware=[RequestId()])
    notify = shop.task(name="notify")(lambda: None).options(idempotency_key="order:7")
    broker.use(shop)
    for _ in range(2):
        with connection, begin_outbox(connection):
            notify.submit()
    open_worker_relay(url, shop, {}).send()
    assert connection.execute("SELECT count(*) FROM tq_outbox").fetchone() == (0,)
    assert len(broker.client.list(type="notify").tasks) == 1


@pytest.mark.parametrize(
    ("headers", "is_rejected"),
    [
        ({"tenant": "acme"}, False),
        ({"tenant": "acme", "traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}, False),
        ({"tenant": "bolt"}, True),
        ({}, True),
    ],
)
def test_repeat_with_other_headers_is_rejected(headers, is_rejected, url, connection, broker):
    for delay, each in ((20, {"tenant": "acme"}), (10, headers)):  # The delay makes each repeat a conflict.
        with connection, begin_outbox(connection):
            double.options(id=UUID(int=7), delay=delay, headers=each).submit(1)
        Relay(url, app).send()
    assert connection.execute("SELECT error IS NOT NULL FROM tq_outbox").fetchall() == [(True,)] * is_rejected
