"""A task commits with its transaction, in every way that Django offers one.

The databases are real, and the broker is a simulated one that the backend takes for a real one.
"""

import asyncio
import sqlite3
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial

import psycopg
import pymysql
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.management import call_command
from django.core.signals import request_finished, request_started
from django.db import Error, connection, connections, transaction
from django.tasks import default_task_backend, signals, task
from django.test.utils import CaptureQueriesContext, override_settings

from tests.support.mariadb import mariadb
from tests.support.postgresql import postgresql
from tests.unit.contrib import django_site  # noqa: F401  # Importing it configures Django.
from tq import BrokerUnavailable, Conflict, Debounce, InvalidState, NotFound, Unique, WaitTimeout, group
from tq.contrib.django import app, delivery, direct_submissions, on_commit, outbox_table, row_deletion
from tq.contrib.django.models import OutboxRow
from tq.contrib.outbox.database import is_missing_table
from tq.limits import MIB
from tq.system import RealClock
from tq.testing import cluster


@task()
def mail(number: int) -> None: ...


@app.task(name="transactions.note")
def note(number: int) -> None: ...


@app.task(name="transactions.upload")
def upload(text: str) -> None: ...


async def enqueue_blocking(number):
    mail.enqueue(number)


def submitters(bound):
    return {
        "submit": bound.submit,
        "submit_many": lambda number: bound.submit_many([(number,)]),
        "workflow": lambda number: group([bound.task(number)]).submit(),
        "on_commit": on_commit(bound).submit,
        "asubmit in asyncio.run": lambda number: asyncio.run(bound.asubmit(number)),
        "asubmit in async_to_sync": async_to_sync(bound.asubmit),
    }


ROUTES = submitters(note) | {
    "enqueue": mail.enqueue,
    "aenqueue in asyncio.run": lambda number: asyncio.run(mail.aenqueue(number)),
    "aenqueue in async_to_sync": async_to_sync(mail.aenqueue),
    "enqueue in asyncio.run": lambda number: asyncio.run(enqueue_blocking(number)),
    "enqueue in async_to_sync": async_to_sync(enqueue_blocking),
}


@pytest.fixture(scope="module", params=["sqlite", "postgresql", "mariadb"])
def create_database(request, tmp_path_factory):
    """Yield a function that creates an empty database with a given name, and returns its settings."""

    def create(connect, shared, name):
        with closing(connect()) as admin, admin.cursor() as cursor:
            cursor.execute(f"DROP DATABASE IF EXISTS {name}")
            cursor.execute(f"CREATE DATABASE {name}")
        return shared | {"NAME": name}

    def create_file(name):
        path = tmp_path_factory.getbasetemp() / f"{name}.db"
        path.unlink(missing_ok=True)
        return {"NAME": str(path)}

    if request.param == "sqlite":
        yield create_file
    elif request.param == "postgresql":
        with postgresql() as server:
            shared = {"ENGINE": "django.db.backends.postgresql", "USER": "tq", "HOST": server.folder}
            yield partial(create, partial(psycopg.connect, server.url, autocommit=True), shared)
    else:
        pymysql.install_as_MySQLdb()
        with mariadb() as socket:
            shared = {"ENGINE": "django.db.backends.mysql", "USER": "root", "HOST": socket}
            yield partial(create, partial(pymysql.connect, unix_socket=socket, user="root"), shared)


def forget_connections():
    def forget():
        for each in connections.all(initialized_only=True):
            each.close()
            del connections[each.alias]

    forget()
    asyncio.run(sync_to_async(forget)())  # asgiref's thread outlives the test.


@pytest.fixture
def databases(create_database, monkeypatch):
    forget_connections()
    for alias in ("default", "other"):
        monkeypatch.setitem(connections.settings, alias, connections.settings[alias] | create_database(f"shop_{alias}"))
    yield
    forget_connections()


@pytest.fixture
def site(databases, monkeypatch):
    monkeypatch.setattr(delivery, "_UNAVAILABLE_UNTIL_MS", {})
    monkeypatch.setattr(direct_submissions, "IN_FLIGHT_MS", 0)
    with override_settings(), cluster(1) as broker:
        del settings.TQ_OUTBOX
        call_command("migrate", verbosity=0)
        monkeypatch.setattr(type(default_task_backend.app), "client", broker.client)
        yield Site(broker)


class Site:
    def __init__(self, broker):
        self.broker, self.client = broker, broker.client
        self._taken = set()

    def take(self):
        """Return the arguments of the tasks that the broker has received since the last call, in their order."""
        ids = [each.id for each in self.client.list_all(oldest_first=True) if each.id not in self._taken]
        self._taken.update(ids)
        return [int(bytes(filter(b"0123456789".__contains__, self.client.get(id).payload))) for id in ids]

    def relay(self):
        delivery._UNAVAILABLE_UNTIL_MS.clear()
        call_command("tq_outbox", "--once")
        assert not OutboxRow.objects.exists()

    @contextmanager
    def outage(self):
        node = self.broker.stop(self.broker.elect())
        yield
        self.broker.restart(node)
        delivery._UNAVAILABLE_UNTIL_MS.clear()


@contextmanager
def failing(using=None):
    with suppress(KeyError), transaction.atomic(using):
        yield
        raise KeyError


@contextmanager
def manual(using=None):
    transaction.set_autocommit(False, using)
    try:
        yield
    finally:
        transaction.rollback(using)
        transaction.set_autocommit(True, using)


def begin(using):
    if connection.vendor == "sqlite":  # Otherwise, the release of a manual transaction's first savepoint commits it.
        transaction.get_connection(using).cursor().execute("BEGIN")


@contextmanager
def read_only():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("PRAGMA query_only = 1" if connection.vendor == "sqlite" else "SELECT 1")
        if connection.vendor == "postgresql":
            cursor.execute("SET TRANSACTION READ ONLY")
        elif connection.vendor == "mysql":
            cursor.execute("START TRANSACTION READ ONLY")
        try:
            yield
            cursor.execute("SELECT 1")  # The transaction is still usable.
        finally:
            if connection.vendor == "sqlite":
                cursor.execute("PRAGMA query_only = 0")


# ---- Each program must deliver the tasks 1 and 2 in that order, and never the task 0 ----


def atomic_blocks(submit, using=None):
    with failing(using):
        submit(0)
    with transaction.atomic(using):
        submit(1)
        with failing(using):
            submit(0)
        submit(2)


def savepoints(submit, using=None, block=None):
    with block() if block else transaction.atomic(using):
        released = transaction.savepoint_create(using)
        submit(1)
        transaction.savepoint_commit(released, using)
        outer = transaction.savepoint_create(using)
        submit(0)
        with transaction.atomic(using):
            submit(0)
        transaction.savepoint_rollback(outer, using)
        submit(0)
        transaction.savepoint_rollback(outer, using)
        submit(2)
        transaction.clean_savepoints(using)
        transaction.savepoint_rollback(transaction.savepoint_create(using), using)


def manual_commits(submit, using=None):
    with manual(using):
        submit(0)
        transaction.rollback(using)
        submit(1)
        transaction.commit(using)
        submit(0)
        transaction.rollback(using)
        begin(using)
        with failing(using):
            submit(0)
        with transaction.atomic(using):
            submit(2)
        transaction.commit(using)
        begin(using)
        with transaction.atomic(using):
            submit(0)


def other_inside_default(submit):
    with failing(), transaction.atomic("other"):
        submit(0)
    with transaction.atomic():
        with transaction.atomic("other"):
            submit(1)
            with failing("other"):
                submit(0)
        with failing("other"):
            submit(0)
        submit(2)


def default_inside_other(submit):
    with failing("other"), transaction.atomic():
        submit(1)  # Its data in the default database is committed.
    with transaction.atomic("other"):
        with failing():
            submit(0)
        with transaction.atomic():
            submit(2)


def callbacks(submit):
    with failing():
        transaction.on_commit(partial(submit, 0))
    with transaction.atomic():
        transaction.on_commit(partial(submit, 1))
    transaction.on_commit(lambda: submit(2), robust=True)


PROGRAMS = {
    "atomic": atomic_blocks,
    "savepoints": savepoints,
    "manual": manual_commits,
    "read-only": partial(savepoints, block=read_only),
    "other: atomic": partial(atomic_blocks, using="other"),
    "other: savepoints": partial(savepoints, using="other"),
    "other: manual": partial(manual_commits, using="other"),
    "other inside default": other_inside_default,
    "default inside other": default_inside_other,
    "callbacks": callbacks,
}
programs = pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)


@programs
@pytest.mark.parametrize("setting", ["unset", "default", None])
def test_only_committed_tasks_exist(site, program, setting):
    for route, submit in ROUTES.items():
        with nullcontext() if setting == "unset" else override_settings(TQ_OUTBOX=setting):
            program(submit)
            if setting == "default" or program is default_inside_other:
                site.relay()
        assert (sorted(site.take()), OutboxRow.objects.count()) == ([1, 2], 0), route


@programs
@pytest.mark.parametrize("setting", ["unset", "default"])
def test_committed_tasks_outlast_an_outage(site, program, setting):
    with nullcontext() if setting == "unset" else override_settings(TQ_OUTBOX=setting):
        with site.outage():
            for submit in ROUTES.values():
                program(submit)
        site.relay()
    assert sorted(site.take()) == [1] * len(ROUTES) + [2] * len(ROUTES)


def test_task_waits_for_the_last_commit(site):
    with transaction.atomic("other"):
        transaction.atomic()(mail.enqueue)(1)
        assert site.take() == []
    assert site.take() == [1]


def test_named_database_decides_alone(site):
    with failing("other"):
        on_commit(note, "default").submit(1)
        on_commit(note, "other").submit(0)
    assert site.take() == [1]


def test_signal_follows_only_a_commit(site):
    numbers = []

    def receiver(task_result, **_):
        numbers.append(mail.get_result(task_result.id).args[0])

    signals.task_enqueued.connect(receiver)
    for program in (savepoints, manual_commits, other_inside_default, PROGRAMS["read-only"]):
        program(ROUTES["enqueue in async_to_sync"])
    assert numbers == [1, 2] * 4


@pytest.mark.parametrize("using", ["default", "other"])
def test_manual_transaction_without_a_commit_is_reported(site, caplog, using):
    transaction.set_autocommit(False, using)
    note.submit(0)
    connections[using].close()
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    transaction.atomic(using)(note.submit)(1)
    site.relay()
    assert site.take() == [1]


def test_settings_without_autocommit(site, monkeypatch):
    connection.close()
    with monkeypatch.context() as patch:
        patch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
        note.submit(1)  # Nothing has been written, so there may be no commit to wait for.
        mail.enqueue(0)
        note.submit(0)
        transaction.rollback()
        mail.enqueue(2)
        transaction.commit()
        connection.close()
    assert (site.take(), OutboxRow.objects.count()) == ([1, 2], 0)


@pytest.mark.parametrize("create_database", ["sqlite"], indirect=True)
@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
@pytest.mark.parametrize("has_outage", [False, True])
def test_locked_sqlite_transaction_keeps_its_tasks_in_order(site, journal, has_outage):
    connection.cursor().execute(f"PRAGMA journal_mode = {journal}")
    ordered = note.options(order_key="key")
    with site.outage() if has_outage else nullcontext(), transaction.atomic():
        OutboxRow.objects.count()
        with closing(sqlite3.connect(connection.settings_dict["NAME"])) as other_request:
            other_request.execute("BEGIN IMMEDIATE")
            ordered.submit(1)
        ordered.submit(2)
    assert OutboxRow.objects.count() == 2 * has_outage
    site.relay()
    assert site.take() == [1, 2]


def test_commit_costs_an_insert_and_a_deletion_per_task(site):
    transaction.atomic()(mail.enqueue)(0)
    with CaptureQueriesContext(connection) as queries, transaction.atomic():
        mail.enqueue(1)
        with transaction.atomic():
            mail.enqueue(2)
    verbs = [query["sql"].split()[0] for query in queries if "SAVEPOINT" not in query["sql"]]
    check = ["SHOW"] * (connection.vendor == "postgresql")
    assert verbs == ["BEGIN", *check, "INSERT", "INSERT", "COMMIT", "DELETE", "DELETE"]
    with CaptureQueriesContext(connection) as queries:
        transaction.on_commit(partial(mail.enqueue, 3))
        note.options(unique="key").submit(4)
    assert list(queries) == []


# ---- Deleting delivered rows ----


@contextmanager
def serving_request(*, is_finished=True):
    request_started.send(None)
    try:
        yield
    finally:
        if not is_finished:  # The process dies.
            row_deletion._REQUEST.postponed = None
        request_finished.send(None)


@pytest.fixture
def database_server(databases):
    if connection.vendor == "sqlite":
        pytest.skip("SQLite's rows are deleted immediately")


def test_end_of_a_request_does_not_make_the_next_one_fail(site):
    """SQLite rejects a transaction's first write if another connection has written since its first read."""
    if connection.vendor != "sqlite":
        pytest.skip("only SQLite has one lock for all writers")
    connection.cursor().execute("PRAGMA journal_mode = WAL")
    with closing(sqlite3.connect(connection.settings_dict["NAME"], autocommit=True)) as next_request:
        with serving_request():
            transaction.atomic()(mail.enqueue)(1)
            next_request.executescript("BEGIN; SELECT * FROM django_migrations")
        next_request.executescript("DELETE FROM django_migrations; COMMIT")


def test_request_deletes_its_rows_if_the_settings_turn_autocommit_off(site, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    connection.close()
    with serving_request():
        transaction.atomic()(mail.enqueue)(1)
        transaction.commit()
    assert (site.take(), OutboxRow.objects.count()) == ([1], 0)


@pytest.mark.usefixtures("database_server")
def test_request_deletes_its_rows_after_the_response(site):
    with serving_request():
        transaction.atomic()(mail.enqueue)(1)
        assert (site.take(), OutboxRow.objects.count()) == ([1], 1)
    assert connection.connection is None, "the deletion must not open the connection again"
    assert not OutboxRow.objects.exists()


@pytest.mark.usefixtures("database_server")
@pytest.mark.parametrize("fate", ["pending", "updated", "cancelled", "purged"])
def test_row_that_outlives_its_request_is_only_a_duplicate(site, fate):
    with serving_request(is_finished=False):
        handle = transaction.atomic()(note.submit)(1)
    assert (site.take(), OutboxRow.objects.count()) == ([1], 1)
    if fate == "updated":
        site.client.update(handle.id, payload=b'{"number":2}')
    elif fate != "pending":
        handle.cancel()
    if fate == "purged":
        site.client.purge(handle.id)
    site.relay()
    states = {"cancelled": ["cancelled"], "purged": []}.get(fate, ["pending"])
    assert [each.state for each in site.client.list_all()] == states


def test_row_with_a_key_an_owner_or_a_delay_does_not_outlive_its_commit(site):
    keys = [{"unique": "a"}, {"unique": Debounce("b", 60)}, {"order_key": "c"}, {"idempotency_key": "d"}]
    with serving_request(is_finished=False):
        for options in [*keys, {"owner": "e"}, {"delay": 60}]:
            transaction.atomic()(note.options(**options).submit)(1)
            assert not OutboxRow.objects.exists(), options


def test_rows_that_await_deletion_do_not_block_a_task_with_a_key(site, monkeypatch):
    monkeypatch.setattr(delivery, "OLDER_ROWS_MAX", 2)
    with serving_request():
        transaction.atomic()(note.submit_many)([(1,), (2,)])
        transaction.atomic()(note.options(order_key="a").submit)(3)
        assert site.take() == [1, 2, 3]


@pytest.mark.usefixtures("database_server")
def test_late_deletion_spares_another_row_with_the_same_number(site):
    with serving_request():
        transaction.atomic()(note.submit)(1)
        OutboxRow.objects.update(created_ms=1)
    assert OutboxRow.objects.exists()


# ---- Erasure ----


@pytest.mark.parametrize("submit", ["submit", "workflow"])
def test_erasure_does_not_succeed_before_the_owners_rows_are_sent(site, submit):
    with site.outage(), transaction.atomic():
        submitters(note.options(owner="ann"))[submit](1)
        note.options(owner="anna").submit(2)
    assert site.client.erase("an").purged == 0
    with pytest.raises(WaitTimeout) as raised:
        site.client.erase("ann", timeout=1)
    assert [each["cause"] for each in raised.value.detail["remaining"]] == ["outbox"]
    site.relay()
    assert site.client.erase("ann").purged
    assert site.take() == [2]


# ---- Outside a transaction ----


@pytest.mark.parametrize("block", [nullcontext, read_only, partial(transaction.atomic, "other")])
@pytest.mark.parametrize(
    "options",
    [{"order_key": "ключ"}, {"unique": Debounce("ключ", 60)}, {"unique": Unique("ключ", overlap="cancel")}],
    ids=["order", "debounce", "newest"],
)
def test_no_task_overtakes_a_row_with_its_key(site, block, options):
    with site.outage():
        transaction.atomic()(note.options(**options).submit)(0)
    routes = submitters(note.options(**options))
    if "unique" in options:
        del routes["workflow"]  # A group's member cannot be debounced.
    for number, submit in enumerate(routes.values(), 1):
        with block():
            submit(number)
    with block():
        note.options(order_key="ключ 2").submit(99)
    assert site.take() == [99]
    assert OutboxRow.objects.count() == len(routes) + 1


def test_callback_gets_the_brokers_own_outcome(site):
    first, outcomes = note.options(unique="key").submit(1), []
    transaction.on_commit(lambda: outcomes.append(note.options(unique="key").submit(2)))
    assert [(handle.id, handle.outcome) for handle in outcomes] == [(first.id, "duplicate")]
    with pytest.raises(Conflict):
        transaction.on_commit(partial(note.options(id=first.id).submit, 3))


def test_callback_waits_for_room_in_the_queue(site):
    site.client.set_queue("default", max_length=1)
    transaction.on_commit(partial(note.submit_many, [(1,), (2,)]))
    transaction.on_commit(partial(mail.enqueue, 3))
    site.client.set_queue("default", max_length=None)
    site.relay()
    assert site.take() == [1, 2, 3]


def test_outage_still_raises_when_no_data_depends_on_the_task(site):
    with site.outage(), pytest.raises(BrokerUnavailable):
        mail.enqueue(0)
    assert not OutboxRow.objects.exists()


# ---- Rows ----


@pytest.mark.parametrize("setting", ["unset", "default"])
@pytest.mark.parametrize(("count", "size"), [(100, 100_000), (1, 9 * MIB)])
def test_large_tasks_fit_the_databases_packets(site, setting, count, size):
    texts = [chr(97 + number % 26) * size for number in range(count)]
    with nullcontext() if setting == "unset" else override_settings(TQ_OUTBOX=setting), site.outage():
        handles = transaction.atomic()(upload.submit_many)([(text,) for text in texts])
    site.relay()
    assert [site.client.get(handle.id).payload for handle in handles] == [upload.spec(text).payload for text in texts]


@pytest.fixture
def wait(monkeypatch):
    """Return a function that advances the wall clock of writers and relays."""
    offsets, real = [], RealClock.wall_ms
    monkeypatch.setattr(RealClock, "wall_ms", lambda clock: real(clock) + 1000 * sum(offsets))
    return offsets.append


@pytest.mark.parametrize("sender", ["commit", "relay", "relay after a lost response"])
def test_time_limits_count_from_the_submission(site, wait, sender):
    with suppress(ZeroDivisionError), transaction.atomic():
        if sender != "commit":
            transaction.on_commit(lambda: 1 / 0)
        expiring, delayed = note.options(expires_in=100).submit(1), note.options(delay=100).submit(2)
        wait(200)
    if sender == "relay after a lost response":
        OutboxRow.objects.update(sent_ms=OutboxRow.objects.first().created_ms + 5_000)
    site.relay()
    site.broker.advance(2)
    assert (expiring.status().state, delayed.status().state) == ("expired", "pending")


@pytest.mark.parametrize("waited_s", [0, 30])
@pytest.mark.parametrize("is_purged", [False, True])
def test_row_whose_deletion_was_lost_is_not_rejected(site, wait, monkeypatch, waited_s, is_purged):
    with monkeypatch.context() as patch, transaction.atomic():
        patch.setattr(outbox_table, "change_rows", lambda *_: None)
        handle = note.options(expires_in=1000).submit(1)
        wait(waited_s)
    if is_purged:
        handle.cancel()
        site.client.purge(handle.id)
    wait(30)
    site.relay()
    assert site.take() == ([] if is_purged else [1])


def test_cancellation_decodes_only_the_rows_that_can_match(site, monkeypatch):
    with site.outage(), transaction.atomic():
        handles = note.submit_many([(number,) for number in range(300)])
        note.options(unique="1").submit(1)
    decoded, search = [], outbox_table.search
    monkeypatch.setattr(outbox_table, "search", lambda *args: [decoded.append(row) or row for row in search(*args)])
    for target, error in [(Unique("absent"), NotFound), (Unique("1"), InvalidState), (handles[-1].id, InvalidState)]:
        with pytest.raises(error):
            app.client.cancel(target)
    assert len(decoded) < 10  # A short key can occur in a random ID.


def test_missing_table_is_recognized(site):
    connection.cursor().execute("DROP TABLE tq_outbox")
    with pytest.raises(Error, match="migrate") as raised:
        transaction.atomic()(mail.enqueue)(0)
    assert is_missing_table(raised.value)
    note.options(order_key="key").submit(1)
    assert site.take() == [1]


@pytest.mark.parametrize("vendor", outbox_table.UNSUPPORTED_VENDORS)
def test_database_without_the_necessary_sql_gets_no_rows(site, monkeypatch, vendor):
    with monkeypatch.context() as patch:
        patch.setattr(connections["default"], "vendor", vendor)
        with CaptureQueriesContext(connection) as queries:
            atomic_blocks(mail.enqueue)
    assert (site.take(), any("tq_outbox" in query["sql"] for query in queries)) == ([1, 2], False)
