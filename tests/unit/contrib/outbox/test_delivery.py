"""Each row is delivered once and in order when a batch must be split, or its outcome cannot be stored."""

import pytest
from opentelemetry.sdk.trace import TracerProvider

from tests.support.outbox import begin_outbox
from tests.unit.contrib.outbox.fixtures import app, arguments, broker, connection, double, rows, url
from tq import group
from tq.contrib.opentelemetry import TracingClient
from tq.contrib.outbox import Relay, batch_limit, relay
from tq.errors import ConfigError, Unsupported

__all__ = ["broker", "connection", "url"]

PAYLOADS = [b'{"number":%d}' % number for number in range(5)]


@pytest.fixture(autouse=True)
def handles(connection, broker):
    with connection, begin_outbox(connection):
        return [double.submit(number) for number in range(5)]


def test_rows_that_exceed_the_batch_size_are_sent(url, connection, broker, monkeypatch):
    monkeypatch.setattr(batch_limit, "BATCH_BYTES_MAX", 1)
    Relay(url, app).send()
    assert (arguments(broker), rows(connection)) == (PAYLOADS, 0)


def test_row_that_fails_a_whole_request_blocks_no_other_row(url, connection, broker, handles, monkeypatch):
    send = relay._send

    def send_to_older_broker(client, batch, *options):
        if any(PAYLOADS[2] in data for data, _waited_ms in batch):
            raise Unsupported("unknown option")
        return send(client, batch, *options)

    monkeypatch.setattr(relay, "_send", send_to_older_broker)
    Relay(url, app).send()
    assert arguments(broker) == PAYLOADS[:2] + PAYLOADS[3:]
    remaining = connection.execute("SELECT task, sent_ms, error FROM tq_outbox").fetchall()
    assert remaining == [(handles[2].id, None, "UNSUPPORTED: unknown option")]


def test_rows_that_could_not_be_deleted_are_recognized_days_later(url, connection, broker, handles):
    connection.execute("CREATE TRIGGER fail BEFORE DELETE ON tq_outbox BEGIN SELECT RAISE(ABORT, 'I/O error'); END")
    with pytest.raises(ConfigError):
        Relay(url, app).send()
    assert (arguments(broker), rows(connection)) == (PAYLOADS, 5)
    handles[0].cancel()
    broker.client.purge(handles[0].id)
    connection.executescript(
        "DROP TRIGGER fail; UPDATE tq_outbox SET sent_ms = sent_ms - 2 * 86400000; "
        "UPDATE tq_outbox_relay SET until_ms = 0"
    )
    Relay(url, app).send()
    assert (arguments(broker), rows(connection)) == (PAYLOADS[1:], 0)


KEYED = {
    "task": lambda key: double.options(idempotency_key=key).submit(1),
    "batch": lambda key: double.options(idempotency_key=key).submit_many([(1,)])[0],
    "chain": lambda key: double.task(1).then(double).submit(idempotency_key=key),
    "group": lambda key: group([double.task(1), double.task(2)]).submit(idempotency_key=key),
}


@pytest.mark.parametrize("is_traced", [False, True])
@pytest.mark.parametrize("submit", KEYED.values(), ids=KEYED)
def test_repeated_idempotency_key_returns_the_existing_id(url, broker, connection, submit, is_traced):
    ids = []
    with app.use(broker.new_client(middleware=[TracingClient(TracerProvider())] * is_traced)):
        for key in ("a", "a", "b"):
            with connection, begin_outbox(connection):
                ids.append(submit(key).id)
            Relay(url, app).send()
    assert ids[0] == ids[1] != ids[2]
    assert None not in broker.client.states(ids)
    assert connection.execute("SELECT count(*) FROM tq_outbox").fetchone() == (0,)
