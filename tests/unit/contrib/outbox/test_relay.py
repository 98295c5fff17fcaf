"""How the relay and its command handle failures and invalid input, on SQLite and an in-memory broker."""

import logging
import sqlite3
import traceback
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from tests.integration.cluster.processes import tq_within
from tests.support.outbox import begin_outbox
from tests.unit.contrib.outbox.fixtures import app, arguments, broker, connection, double, rows, url
from tq import ClientMiddleware, group
from tq.client.cluster_identity import Match
from tq.contrib.outbox import Relay, admin, create_tables, destinations, diagnosis, relay
from tq.contrib.outbox.tables import open_database, redact_url
from tq.errors import BrokerUnavailable, ConfigError
from tq.model.cbor import dumps
from tq.testing import MemoryBroker

__all__ = ["broker", "connection", "url"]

SECRET = "Tr0ub4dor"


class Records(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self._records: SimpleQueue[logging.LogRecord] = SimpleQueue()

    def emit(self, record: logging.LogRecord) -> None:
        self._records.put(record)

    def wait_for(self, level: int) -> str:
        while (record := self._records.get(timeout=60)).levelno != level:
            pass
        return record.getMessage()


@pytest.fixture
def records(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[Records]:
    monkeypatch.setattr(relay, "RETRY_S", 0.01)
    caplog.set_level(logging.INFO, relay.log.name)
    handler = Records()
    relay.log.addHandler(handler)
    yield handler
    relay.log.removeHandler(handler)


def submit(connection: sqlite3.Connection, *numbers: int) -> None:
    with connection, begin_outbox(connection):
        for number in numbers:
            double.submit(number)


# ---- failures ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("table", ["tq_outbox", "tq_outbox_relay"])
def test_a_thread_waits_for_a_missing_table(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker, records: Records, table: str
) -> None:
    submit(connection, 1)
    connection.execute(f"ALTER TABLE {table} RENAME TO hidden")
    with Relay(url, app):
        assert "--create" in records.wait_for(logging.WARNING)
        connection.execute(f"ALTER TABLE hidden RENAME TO {table}")
        records.wait_for(logging.INFO)
    assert arguments(broker) == [b'{"number":1}']


@pytest.fixture
def blocker(connection: sqlite3.Connection, broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch) -> str:
    """Put a row for a full queue first, whose backoff is always over. Return the task that fills the queue."""
    monkeypatch.setattr(relay, "FULL_QUEUE_BACKOFF_MS", 0)
    monkeypatch.setattr(relay, "BATCH_TASKS_MAX", 1)
    broker.client.set_queue("full", max_length=1)
    with connection, begin_outbox(connection):
        double.options(queue="full").submit(0)
    submit(connection, 1, 2, 3)
    return broker.client.submit("echo", queue="full").id


def test_busy_relay_returns_to_a_queue_that_was_full(url: str, broker: MemoryBroker, blocker: str) -> None:
    busy = Relay(url, app)
    for _ in range(2):
        busy._tick(needs_tables=True)
    broker.client.cancel(blocker)
    busy._tick(needs_tables=True)
    delivered = set(arguments(broker))
    assert busy.send() == 2
    assert delivered == {b"", b'{"number":0}', b'{"number":1}'}


@pytest.mark.usefixtures("blocker")
def test_single_pass_ends_while_a_queue_stays_full(url: str) -> None:
    assert Relay(url, app).send() == 3


@pytest.mark.parametrize("sizes", [[50_000] * 8, [400_000, 10], [10, 400_000]], ids=["many", "large", "large last"])
def test_slow_link_delivers_every_row(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch, sizes: list[int]
) -> None:
    send, payloads = relay._send, [bytes([number]) * size for number, size in enumerate(sizes)]

    def send_slowly(client: Any, batch: list[tuple[bytes, int]], timeout_s: float, parent: bytes | None) -> Any:
        if sum(len(data) for data, _waited_ms in batch) > 25_000 * timeout_s:
            raise BrokerUnavailable("no response", detail={"sent": True})
        return send(client, batch, timeout_s, parent)

    monkeypatch.setattr(relay, "_send", send_slowly)
    with connection, begin_outbox(connection):
        for payload in payloads:
            broker.client.submit("echo", payload)
    assert rows(connection) == len(sizes)
    slow = Relay(url, app)
    for _ in range(20):
        slow._tick(needs_tables=True)
    assert (slow.send(), sorted(arguments(broker)), rows(connection)) == (0, payloads, 0)


def test_create_tables_adds_a_missing_table(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    submit(connection, 1)
    connection.execute("DROP TABLE tq_outbox_relay")
    create_tables(url)
    assert Relay(url, app).send() == 1


def test_a_thread_survives_an_unexpected_error(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker, records: Records
) -> None:
    errors = [ZeroDivisionError()]

    class FailsOnce(ClientMiddleware):
        def around(self, verb: str, steps: Any) -> Any:
            if errors:
                raise errors.pop()
            return (yield from steps)

    submit(connection, 1)
    with Relay(url, broker.new_client(middleware=[FailsOnce()])):
        assert "ZeroDivisionError" in records.wait_for(logging.ERROR)
        records.wait_for(logging.INFO)
    assert arguments(broker) == [b'{"number":1}']


def test_a_new_row_with_the_number_of_a_sent_row_is_not_deleted(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker
) -> None:
    """A failover to a lagging replica, or a restore, makes the database reuse row numbers."""

    class FailsOver(ClientMiddleware):
        def around(self, verb: str, steps: Any) -> Any:
            result = yield from steps
            if verb == "send":
                with connection:
                    connection.execute("UPDATE tq_outbox SET created_ms = created_ms + 1, error = 'replaced'")
            return result

    submit(connection, 1)
    Relay(url, broker.new_client(middleware=[FailsOver()])).send()
    assert rows(connection) == 1


@pytest.mark.parametrize(
    "change",
    [
        "data = x''",
        "data = x'83'",
        "data = SUBSTR(data, 1, 25)",
        "data = 'text'",
        "data = 7",
        "data = CAST(x'ffff' AS TEXT)",
        f"data = x'{dumps([[], []]).hex()}'",
        f"data = x'{dumps([[1], []]).hex()}'",
        f"data = x'{dumps([[], [[b'id']]]).hex()}'",
        f"data = x'{dumps([[], [], []]).hex()}'",
        "created_ms = 'yesterday'",
        "sent_ms = 'yesterday'",
        "queue = CAST(x'ff' AS TEXT)",
        "task = CHAR(27) || '[2J', sent_ms = 1",
    ],
)
def test_a_corrupt_row_is_reported_and_blocks_no_other_row(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker, change: str
) -> None:
    submit(connection, 1, 2, 3)
    with connection:
        connection.execute(f"UPDATE tq_outbox SET {change} WHERE seq = 2")
    assert Relay(url, app).send() == 3
    assert arguments(broker) == [b'{"number":1}', b'{"number":3}']
    report = admin.read_status(open_database(url))
    assert [(row.row, row.error.partition(":")[0]) for row in report.rows] == [(2, "INVALID")]
    assert "\x1b" not in report.format()


def test_a_corrupt_lease_is_replaced(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    connection.execute("INSERT INTO tq_outbox_relay VALUES (1, 'other', 'tomorrow')")
    submit(connection, 1)
    assert Relay(url, app).send() == 1


def test_the_report_escapes_every_column(url: str, connection: sqlite3.Connection, broker: MemoryBroker) -> None:
    submit(connection, 1)
    text = "a\x1b[2J\nrow 9: \u202e\x9b\r"
    with connection:
        connection.execute("UPDATE tq_outbox SET task = :t, type = :t, queue = :t, error = :t", {"t": text})
        connection.execute("INSERT INTO tq_outbox_relay VALUES (1, ?, ?)", (text, 2**62))
    lines = admin.read_status(open_database(url)).format().split("\n")
    assert len(lines) == 3
    assert all(line.isprintable() for line in lines)


# ---- invalid arguments ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "wrong",
    [
        *({"every": every} for every in (0, -1, float("nan"), float("inf"), "1", None, True)),
        *({"to": to} for to in (None, "127.0.0.1:1", double.submit)),
        *({"database": database} for database in (None, Path("shop.db"), "sqlite:///", "sqlite:///:memory:")),
    ],
)
def test_the_constructor_rejects_invalid_arguments(url: str, wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        Relay(**{"database": url, "to": app, **wrong})


@pytest.mark.parametrize(
    "options",
    ["--drop 0", "--drop -1", "--retry 0", f"--drop {10**30}", "--drop all --retry all", "--drop all --log-level x"],
)
def test_invalid_options_change_nothing(
    url: str, connection: sqlite3.Connection, broker: MemoryBroker, options: str
) -> None:
    submit(connection, 1)
    with connection:
        connection.execute("UPDATE tq_outbox SET error = 'CONFLICT'")
    assert tq_within("outbox", url, "--yes", *options.split()).returncode == 2
    assert admin.read_status(open_database(url)).refused == 1


def test_tables_cannot_be_created_in_a_missing_directory(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        create_tables(f"sqlite:///{tmp_path}/missing/shop.db")


def test_only_the_first_of_equal_rejections_is_an_error(url, connection, broker, caplog) -> None:
    caplog.set_level("INFO", "tq.outbox")
    with connection:
        insert = "INSERT INTO tq_outbox VALUES (NULL, '', ?, '', 0, x'', NULL, NULL)"
        connection.executemany(insert, [("mail",), ("mail",), ("invoice",)])
    Relay(url, app).send()
    assert [record.levelname for record in caplog.records if record.name == "tq.outbox"] == ["ERROR", "INFO", "ERROR"]


def test_all_rejected_rows_are_changed_in_several_transactions(url: str, connection: sqlite3.Connection) -> None:
    count = 2 * admin.CHANGED_MAX + 1
    with connection:
        connection.executemany("INSERT INTO tq_outbox VALUES (NULL, '', '', '', 0, x'', NULL, ?)", [("X",)] * count)
    assert admin.retry(open_database(url), admin.ALL) == count
    assert admin.read_status(open_database(url)).waiting == count


# ---- passwords -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "address",
    [
        "host={host} password={secret}",
        "mysql://shop:{secret}#1@db/shop",
        "jdbc:postgresql://db/shop?password={secret}",
        "shop:{secret}@db/shop",
        "postgresql:shop:{secret}@db/shop",
        "postgresql://shop:{secret}@/shop?host={host}",
        "postgresql://shop:{secret}%zz@/shop?host={host}",
        "postgresql://shop:{secret}%ff@/shop?host={host}",
        "postgresql://shop:{secret}\udcff@/shop?host={host}",
        "postgresql://shop:{secret}@[/shop?host={host}",
        "postgresql://shop:a@{secret}@127.0.0.1/shop",
        "postgresql://127.0.0.1:{secret}/a@db/shop",
        "postgresql://shop:a@%2F{secret}/b@db/shop",
        "postgresql:///shop?host={host}&password=a&{secret}",
        "postgresql:///shop?host={host};password={secret}",
        "postgresql:///shop?host={host}&sslmode=require?password={secret}",
    ],
)
def test_no_error_contains_the_password(tmp_path: Path, address: str) -> None:
    address = address.format(host=tmp_path, secret=SECRET)
    done = tq_within("outbox", "--status", DATABASE_URL=address)
    assert done.returncode == 2
    assert SECRET not in done.stdout + done.stderr
    with pytest.raises(ConfigError) as raised:
        create_tables(address)
    assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("before", [["host=db"], ["sqlite:///a.db", "--retry"], ["sqlite:///a.db", "--log-level"]])
def test_a_misplaced_address_is_not_quoted(before: list[str]) -> None:
    done = tq_within("outbox", *before, f"postgresql://shop:{SECRET}@db/shop")
    assert done.returncode == 2
    assert SECRET not in done.stdout + done.stderr


def test_a_valid_address_is_shown_without_its_password() -> None:
    assert redact_url(f"postgresql://shop:a#b?{SECRET}@db/shop") == "postgresql://shop:...@db/shop"
    assert redact_url(f"postgresql://db:5432/shop?password=a@{SECRET}") == "postgresql://db:5432/shop"


# ---- workflows -----------------------------------------------------------------------------------------


def submit_chains(connection, options):
    with connection, begin_outbox(connection):
        return [double.options(**each).task(n).then(double).submit() for n, each in enumerate(options)]


@pytest.mark.parametrize(("options", "is_together"), [({}, True), ({"order_key": "k"}, False)])
def test_workflows_share_log_entries_unless_their_order_matters(url, connection, broker, options, is_together):
    handles = submit_chains(connection, [options] * 20)
    broker.client.queues()
    first_index = broker.client.last_index
    assert Relay(url, app).send() == 20
    assert broker.client.states([handle.steps[0].id for handle in handles]) == ["pending"] * 20
    assert (broker.client.last_index - first_index < 5) == is_together


def test_full_queue_keeps_only_its_own_workflows_in_the_outbox(url, connection, broker):
    broker.client.set_queue("small", max_length=2)
    handles = submit_chains(connection, [{"queue": "small"}, {}] * 4)
    assert Relay(url, app).send() == 6
    assert connection.execute("SELECT queue, sent_ms, error FROM tq_outbox").fetchall() == [("small", None, None)] * 2
    broker.client.set_queue("small", max_length=10)
    assert Relay(url, app).send() == 2
    assert broker.client.states([handle.steps[0].id for handle in handles]) == ["pending"] * 8


def test_later_workflow_does_not_take_the_capacity_that_an_earlier_one_needs(url, connection, broker):
    broker.client.set_queue("default", max_length=4)
    double.submit(0), double.submit(0)
    with connection, begin_outbox(connection):
        group([double.task(n) for n in range(3)]).submit()
        double.task(9).then(double).submit()
    assert Relay(url, app).send() == 0
    broker.client.set_queue("default", max_length=10)
    assert Relay(url, app).send() == 2


@pytest.mark.parametrize("relay_state", ["skipping", "stopped", "killed long ago"])
def test_reports_name_the_brokers_of_a_row_and_a_relay_that_skips_it(url, connection, broker, monkeypatch, relay_state):
    monkeypatch.setattr(diagnosis, "WATCH_S", 0)
    monkeypatch.setattr(destinations, "compare", lambda *_: Match.OTHER)
    with connection, begin_outbox(connection):
        id = double.submit(1).id
    with connection:
        connection.execute("UPDATE tq_outbox SET created_ms = 1, type = ?", [destinations.join_type("t", ["typo:1"])])
    sender = Relay(url, app)
    while sender._send_batch() is not None:
        pass
    if relay_state == "stopped":
        sender._shut_down()
    with connection:  # Time passes.
        elapsed_ms = 3_600_000 if relay_state == "killed long ago" else 2_000
        connection.execute("UPDATE tq_outbox_relay SET until_ms = until_ms - ?", [elapsed_ms])
    database = open_database(url)
    (finding,) = diagnosis.check_outbox(database)
    assert finding.is_problem
    for text in admin.read_status(database).format(), finding.text, diagnosis.find_task(database, id[:8]).advice:
        assert "typo:1" in text
        assert (sender._name in text, "start" in text) == (relay_state == "skipping", relay_state != "skipping")
    sender._shut_down()
