"""A relay delivers the rows of its own cluster, under any address, and leaves the rows of other clusters."""

import asyncio
import json
import logging
import shutil
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.integration.cluster.processes import Broker, Sandbox, eventually, start_all, tq
from tests.integration.cluster.security.node_certificates import issue
from tests.support.certificates import Signer
from tests.support.outbox import begin_outbox
from tq import Client, ClientMiddleware, TaskSpec
from tq.auth import api_keys
from tq.client.parent_task import PARENT_TASK
from tq.contrib.outbox import Relay, create_tables, destinations, relay, relay_lease
from tq.contrib.outbox.polling_lease import PollingLease
from tq.contrib.outbox.tables import open_database
from tq.system import RealRandom

KEY = api_keys.new(RealRandom()).text


@pytest.fixture(autouse=True)
def relay_warnings(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Capture the relay's warnings, however earlier tests in this process have configured logging."""
    caplog.set_level(logging.WARNING, logger="tq.outbox")
    monkeypatch.setattr(logging.getLogger("tq.outbox"), "disabled", False)


@pytest.fixture(scope="module")
def clusters() -> Iterator[list[Broker]]:
    """Two separate clusters that require the same API key."""
    with Sandbox() as sandbox:
        file = sandbox.folder / "admin.key"
        file.touch(0o600)
        file.write_text(KEY)
        brokers = [sandbox.broker({"auth": {"required": True, "admin_key_file": str(file)}}, name) for name in "ab"]
        start_all(brokers)
        yield brokers


@pytest.fixture
def url(tmp_path: Path) -> str:
    create_tables(f"sqlite:///{tmp_path}/shop.db")
    return f"sqlite:///{tmp_path}/shop.db"


def connect(url: str) -> sqlite3.Connection:
    return sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)


def write(url: str, brokers: str | None) -> str:
    with Client(brokers) as client, closing(connect(url)) as connection, connection, begin_outbox(connection):
        return client.submit("ship").id


def waiting(url: str) -> list[str]:
    with closing(connect(url)) as connection:
        return [task for (task,) in connection.execute("SELECT task FROM tq_outbox WHERE error IS NULL ORDER BY seq")]


@contextmanager
def load_balancer(broker: Broker) -> Iterator[str]:
    """Forward connections from another port to ``broker``, and yield the address of that port."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_broker, to_broker = await asyncio.open_connection(*broker.address.split(":"))
        await asyncio.gather(copy(reader, to_broker), copy(from_broker, writer))

    with asyncio.Runner() as runner:
        server = runner.run(asyncio.start_server(forward, "127.0.0.1", 0))
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            server.close()


def test_rows_are_matched_by_cluster_and_not_by_address(
    clusters: list[Broker], url: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    own, other = clusters
    with load_balancer(own) as balanced, Client(own.address, api_key=KEY) as client:
        foreign = [other.address, f"unix:{tmp_path}/nobody"]
        held = [write(url, brokers) for brokers in foreign]
        sent = [write(url, brokers) for brokers in (own.address.replace("127.0.0.1", "localhost"), balanced)]
        Relay(url, client).send()
        assert waiting(url) == held
        assert client.states(held + sent) == [None, None, "pending", "pending"]
    assert all(brokers in caplog.text for brokers in foreign)


def test_load_balancer_is_recognized_over_tls(sandbox: Sandbox, url: str) -> None:
    files = issue(Signer(sandbox.folder, "ours"), sandbox.folder, "broker")
    broker = sandbox.broker({"tls": files})
    broker.start_ready()
    with load_balancer(broker) as balanced, Client(broker.address, ca_file=files["ca_file"]) as client:
        write(url, f"tqs://{balanced}")
        assert Relay(url, client).send() == 1


def test_cluster_restored_at_a_new_address_receives_the_rows_of_the_former_one(
    sandbox: Sandbox, url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(destinations, "RECHECK_MS", 0)
    old, new = sandbox.broker(name="old"), sandbox.broker(name="new")
    old.start_ready()
    backup = str(sandbox.folder / "tq.backup")
    assert tq("backup", backup, brokers=old.address).returncode == 0
    assert tq("restore", backup, "--config", str(sandbox.folder / "new.toml")).returncode == 0
    new.start_ready()
    task = write(url, old.address)
    with Client(new.address) as client, closing(open_database(url)) as database:
        seen = destinations.Destinations(database)
        assert seen.find_objection(client, old.address, 0), "a restore drill must not take the rows of a live cluster"
        old.stop()
        assert seen.find_objection(client, old.address, 0), "nor those of a live cluster that has an outage"
        much_later = write(url, old.address)
        with closing(connect(url)) as connection, connection:
            connection.execute("UPDATE tq_outbox SET created_ms = 2 * created_ms WHERE task = ?", (much_later,))
        Relay(url, client).send()
        assert client.get(task).type == "ship"
    assert waiting(url) == [much_later]
    assert any(record.levelno == logging.WARNING and "restored" in record.getMessage() for record in caplog.records)


def test_busy_relay_does_not_starve_the_relay_of_another_cluster(
    clusters: list[Broker], url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_lease, "HANDOVER_AFTER_MS", 100)
    monkeypatch.setattr(relay, "HANDOVER_AFTER_MS", 100)
    busy, quiet = clusters
    is_sending = threading.Event()

    class Refills(ClientMiddleware):
        def around(self, verb: str, steps: Any) -> Any:
            if verb == "send":
                write(url, busy.address)
                is_sending.set()
            return (yield from steps)

    write(url, busy.address)
    with (
        Client(busy.address, api_key=KEY, middleware=[Refills()]) as first,
        Client(quiet.address, api_key=KEY) as second,
        Relay(url, first, every=0.05),
    ):
        assert is_sending.wait(30)
        task = write(url, quiet.address)
        with Relay(url, second, every=0.05):
            eventually("the quiet cluster has its task", lambda: second.states([task]) == ["pending"], quiet)
            is_sending.clear()
            assert is_sending.wait(30), "the busy relay gets the lease back"
        assert first.states([task]) == [None]


def test_rows_of_durable_tasks_are_skipped_or_delivered_like_others(clusters: list[Broker], url: str) -> None:
    own, other = clusters
    ids = []
    for number, broker in enumerate([other, own, other, own]):
        token = PARENT_TASK.set(bytes([number]) * 16)
        with (
            Client(broker.address) as client,
            closing(connect(url)) as connection,
            connection,
            begin_outbox(connection),
        ):
            ids += [item.id for item in client.submit_many([TaskSpec("ship")])]
        PARENT_TASK.reset(token)
    with Client(own.address, api_key=KEY) as client:
        Relay(url, client).send()
        assert client.states(ids) == [None, "pending", None, "pending"]
    assert waiting(url) == ids[::2]


def list_outbox_problems(broker: Broker) -> list[str]:
    findings = json.loads(tq("doctor", "--output", "json", brokers=broker.address).stdout)["findings"]
    return [row["about"] for row in findings if row["state"] == "wrong" and row["about"].startswith("outbox")]


def replace_cluster(broker: Broker) -> None:
    broker.stop()
    shutil.rmtree(broker.data)
    broker.start_ready()


@pytest.mark.parametrize("is_addressed", [True, False], ids=["configured writer", "default address"])
def test_new_cluster_at_the_same_address_takes_rows_only_after_adopting_them(
    sandbox: Sandbox, url: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, is_addressed: bool
) -> None:
    monkeypatch.delenv("TQ_BROKERS", raising=False)  # The writer only inserts rows, and never connects.
    broker = sandbox.broker()
    broker.start_ready()
    brokers = broker.address if is_addressed else None
    write(url, brokers)
    with Client(broker.address) as client:
        assert Relay(url, client).send() == 1, "a database without a record trusts the address"
    task = write(url, brokers)
    replace_cluster(broker)
    with Client(broker.address) as client:
        assert (Relay(url, client).send(), waiting(url)) == (0, [task])
        assert "--adopt" in caplog.text
        assert list_outbox_problems(broker) == ["outbox stalled"]
        assert tq("outbox", url, "--adopt", brokers=broker.address).returncode == 0
        assert (Relay(url, client).send(), client.states([task])) == (1, ["pending"])
    assert list_outbox_problems(broker) == []


def test_idle_relay_records_its_cluster(sandbox: Sandbox, url: str) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    with Client(broker.address) as client:
        idle = Relay(url, client)
        idle._tick(needs_tables=True)
        idle._shut_down()
    replace_cluster(broker)
    task = write(url, broker.address)
    with Client(broker.address) as client:
        assert (Relay(url, client).send(), waiting(url)) == (0, [task])


@pytest.mark.parametrize("is_original_running", [False, True])
def test_cluster_restored_at_the_same_address_takes_over_unless_the_original_has_outlived_it(
    sandbox: Sandbox, url: str, is_original_running: bool
) -> None:
    broker, backup = sandbox.broker(), str(sandbox.folder / "tq.backup")
    broker.start_ready()
    write(url, broker.address)
    with Client(broker.address) as client:
        Relay(url, client).send()
        original = client.cluster_id
    assert tq("backup", backup, brokers=broker.address).returncode == 0
    broker.stop()
    shutil.rmtree(broker.data)
    assert tq("restore", backup, "--config", str(sandbox.folder / "broker.toml")).returncode == 0
    broker.start_ready()
    task = write(url, broker.address)
    if is_original_running:  # On another machine, where the same address leads to it.
        with closing(open_database(url)) as database:
            PollingLease(database, "site", original, "").acquire()
    with Client(broker.address) as client:
        Relay(url, client).send()
    assert waiting(url) == [task] * is_original_running


@pytest.mark.parametrize(
    ("change", "problems"),
    [
        ("error = 'CONFLICT'", ["outbox rejected"]),
        ("type = 'ship\tunix:/nowhere', created_ms = created_ms - 3600000", ["outbox stalled"]),
        ("type = 'ship\tunix:/nowhere', created_ms = created_ms + 3600000", []),
    ],
    ids=["rejected", "old", "new"],
)
def test_doctor_finds_what_a_relay_has_reported(sandbox: Sandbox, url: str, change: str, problems: list[str]) -> None:
    broker = sandbox.broker()
    broker.start_ready()
    write(url, broker.address)
    with Client(broker.address) as client, closing(open_database(url)) as database:
        database.run(f"UPDATE tq_outbox SET {change}")
        with Relay(url, client, every=0.05):
            eventually("the relay reports", lambda: "outboxes" in client.cluster_status(), broker)
        assert list_outbox_problems(broker) == problems
        database.run("DELETE FROM tq_outbox")
        Relay(url, client).send()
        assert "outboxes" not in client.cluster_status()
