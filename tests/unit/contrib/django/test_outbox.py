"""The outbox of a Django project, on SQLite and an in-memory broker."""

import io
import itertools
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from django.core.management import CommandError, call_command, execute_from_command_line
from django.db import connection, transaction
from django.tasks import default_task_backend, task
from django.test.utils import override_settings

from tests.unit.contrib.django_site import FILES
from tq import App, NotFound, first, group
from tq.contrib.django import on_commit
from tq.contrib.django.models import OutboxRow
from tq.testing import MemoryBroker, memory_broker

task: Any = task
app = App()


@app.task
def charge(order: int) -> int:
    return order


@task()
def greet(name: str) -> str:
    return f"Hello {name}"


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    call_command("migrate", verbosity=0)
    with memory_broker() as broker, override_settings(TQ_OUTBOX="default"):
        broker.use(app)
        broker.use(default_task_backend.app)
        yield broker
    connection.close()
    for file in FILES:
        file.unlink(missing_ok=True)


def types(broker: MemoryBroker) -> list[str]:
    return [task.type for task in broker.client.list(oldest_first=True).tasks]


@pytest.mark.parametrize(("created_ms", "is_reported"), [(1, True), (2**50, False)], ids=["old", "new"])
def test_status_reports_a_missing_relay(broker: MemoryBroker, created_ms: int, is_reported: bool) -> None:
    transaction.atomic()(charge.submit)(7)
    OutboxRow.objects.update(created_ms=created_ms)
    call_command("tq_outbox", "--status", stdout=(output := io.StringIO()))
    assert ("relay" in output.getvalue()) == is_reported


def test_submission_in_a_transaction_becomes_a_row(broker: MemoryBroker) -> None:
    with transaction.atomic():
        handle = charge.submit(7)
        result = greet.enqueue("Ada")
        on_commit(charge.options(priority=9)).submit(8)
        assert types(broker) == []
        with pytest.raises(NotFound, match="relay"):
            handle.result()
    assert OutboxRow.objects.count() == 3
    call_command("tq_outbox", "--once")
    assert OutboxRow.objects.count() == 0
    assert types(broker) == [charge.name, greet.module_path, charge.name]
    broker.worker(app)
    broker.worker(default_task_backend.app)
    assert handle.result(timeout=60) == 7
    broker.run_until_done()
    result.refresh()
    assert result.return_value == "Hello Ada"


ROUTES = {
    "submit": lambda task: task.submit(1),
    "submit_many": lambda task: task.submit_many([(1,), (2,)]),
    "on_commit": lambda task: on_commit(task).submit(1),
    "workflow": lambda task: group([task.task(1), task.task(2)]).submit(),
}


@pytest.mark.parametrize("route", ROUTES)
def test_ordered_task_that_bypasses_the_outbox_is_reported_once(broker: MemoryBroker, caplog, route: str) -> None:
    broker.use(own_app := App())
    plain = own_app.task(name=f"ordered.{route}")(lambda number: None)
    submit, ordered = ROUTES[route], plain.options(order_key="ticket")
    submit(plain)
    with transaction.atomic():
        submit(ordered)
    with override_settings(TQ_OUTBOX=None):
        submit(ordered)
    assert not caplog.records
    submit(ordered)
    submit(ordered)
    (warning,) = caplog.messages
    assert plain.name in warning


@pytest.mark.parametrize(
    ("route", "is_durable"),
    [("awaited", True), ("raced", True), *itertools.product(["returned", "submitted"], [False, True])],
)
def test_only_a_submission_that_can_join_a_transaction_is_reported(broker, caplog, route: str, is_durable) -> None:
    own_app = App()
    child = own_app.task(name=f"{route}.{is_durable}", order_key="ticket")(lambda: None)
    routes = {
        "awaited": lambda: child.task().result(),
        "raced": lambda: first(child.task(), 60)[1],
        "returned": lambda: child.task(),
        "submitted": lambda: child.submit().id,
    }
    parent = (own_app.durable_task if is_durable else own_app.task)(name="parent")(routes[route])
    broker.run(own_app)
    parent.submit().result()
    child.task().result()  # A caller outside a task cannot wait in a transaction either.
    reported = [record.args[0] for record in caplog.records if record.name == "tq.client.outbox"]
    assert reported == [child.name] * (route == "submitted")


def test_rollback_discards_the_row(broker: MemoryBroker) -> None:
    with transaction.atomic():
        charge.submit(1)
        with suppress(ArithmeticError), transaction.atomic():
            charge.submit(2)
            raise ArithmeticError
        charge.submit(3)
    with suppress(ArithmeticError), transaction.atomic():
        charge.submit(4)
        raise ArithmeticError
    assert OutboxRow.objects.count() == 2


def test_submission_outside_the_transaction_goes_to_a_broker(broker: MemoryBroker) -> None:
    charge.submit(1)
    with transaction.atomic(using="other"):
        charge.submit(2)
    with override_settings(TQ_OUTBOX=None), transaction.atomic():
        charge.submit(3)
    assert len(types(broker)) == 3
    assert OutboxRow.objects.count() == 0


def test_command_reports_rejected_rows(broker: MemoryBroker) -> None:
    def run_command(*arguments: str) -> str:
        out = io.StringIO()
        call_command("tq_outbox", *arguments, stdout=out)
        return out.getvalue()

    broker.client.submit("echo", b"", id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")
    with transaction.atomic():
        charge.options(id="0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90").submit(1)
    assert run_command("--status").startswith("1 waiting to be sent (oldest: 0s), 0 rejected")
    call_command("tq_outbox", "--once")
    row = OutboxRow.objects.get()
    assert row.error.startswith("CONFLICT: ")
    assert f"row {row.seq}: " in run_command("--status")
    assert run_command("--retry", str(row.seq)) == "rows queued for sending: 1\n"
    call_command("tq_outbox", "--once")
    assert run_command("--drop", "all") == "rows deleted: 1\n"
    with pytest.raises(CommandError, match="row 99"):
        run_command("--drop", "99")


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        (["--drop", "0"], {}),
        (["--drop=-1"], {}),
        ([], {"drop": 0}),
        (["--drop", "all", "--retry", "all"], {}),
        (["--drop", "all", "--status"], {}),
        (["--drop", "all", "--log-level", "loud"], {}),
        (["--drop", "all", "--database", "typo"], {}),
        (["--once", "--backend", "typo"], {}),
        (["--once", "--brokers", ""], {}),
        (["--once", "--database", "postgresql://shop:Tr0ub4dor@db/shop"], {}),
        (["--once", "postgresql://shop:Tr0ub4dor@db/shop"], {}),
    ],
)
def test_invalid_arguments_change_nothing(broker: MemoryBroker, arguments: list[str], options: dict[str, Any]) -> None:
    with transaction.atomic():
        charge.submit(1)
        charge.submit(2)
    OutboxRow.objects.filter(seq=1).update(error="CONFLICT")
    before = list(OutboxRow.objects.values())
    with pytest.raises(CommandError) as raised:
        call_command("tq_outbox", *arguments, **options)
    assert "Tr0ub4dor" not in str(raised.value)
    assert list(OutboxRow.objects.values()) == before


def test_a_row_with_invalid_text_blocks_no_other_row(broker: MemoryBroker) -> None:
    with transaction.atomic():
        charge.submit(1)
        charge.submit(2)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE tq_outbox SET data = CAST(x'ffff' AS TEXT) WHERE seq = 1")
    call_command("tq_outbox", "--once")
    assert types(broker) == [charge.name]
    assert OutboxRow.objects.filter(error__startswith="INVALID").count() == 1


def test_models_match_the_migrations(broker: MemoryBroker) -> None:
    call_command("makemigrations", "tq", check=True, dry_run=True, verbosity=0)


@pytest.mark.parametrize("command", ["tq_worker --outbox {}", "tq_worker --backend {}", "tq_outbox --url={}"])
def test_no_usage_error_contains_a_password(command, capsys):
    with pytest.raises(SystemExit):
        execute_from_command_line(["manage.py", *command.format("postgresql://app:Hunter2@db/shop").split()])
    assert "postgresql://app:…@db/shop" in capsys.readouterr().err
