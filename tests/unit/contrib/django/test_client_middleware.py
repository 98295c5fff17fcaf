"""Client middleware on Django's routes, which send a task after the caller's context has ended."""

from contextlib import contextmanager

import pytest
from django.db import IntegrityError, connection, transaction
from django.tasks import task, task_backends
from django.test import override_settings
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.unit.app.client_middleware import SPAN, TENANT, Recorder, RequestId, SendTenant, Spans, tenant
from tests.unit.contrib.django_site import BACKEND, TASKS
from tq import App, ClientMiddleware, Fatal, InvalidState
from tq.contrib.django import app, on_commit
from tq.contrib.opentelemetry import TracingClient
from tq.testing import memory_broker


@task()
def invoice(): ...


@app.durable_task(name="middleware.report")
def report() -> None: ...


ROUTES = {
    "enqueue": lambda **options: invoice.enqueue(),
    "on_commit": lambda **options: on_commit(report.options(**options), robust=True).submit(),
    "submit_on_commit": lambda **options: report.options(**options).submit(),
}


@contextmanager
def site(*middleware, **options):
    options |= {"brokers": "127.0.0.1:1", "middleware": middleware}
    with override_settings(TASKS=TASKS | {"default": BACKEND | {"OPTIONS": options}}), memory_broker() as broker:
        broker.use(task_backends["default"].app)
        yield broker
    connection.close()


@pytest.mark.parametrize("route", ROUTES)
def test_middleware_runs_once_in_the_context_of_the_call(route):
    recorder = Recorder()
    with site(SendTenant(), recorder) as broker:
        with transaction.atomic():
            with tenant("acme"):
                ROUTES[route]()
            assert (len(recorder.before), broker.client.list().tasks) == (1, [])
        (task,) = broker.client.list().tasks
        assert (broker.client.get(task.id).headers["tenant"], len(recorder.before)) == ("acme", 1)


def test_after_submit_finds_the_state_of_its_own_before_submit():
    with site(SendTenant(), spans := Spans()):
        with transaction.atomic():
            on_commit(report).submit()
            invoice.enqueue()
            assert SPAN.get() is None
        assert (spans.ended, spans.tokens, SPAN.get()) == ([report.name, invoice.module_path], {}, None)


def test_a_context_variable_of_an_unpaired_hook_stays_with_the_caller():
    class Correlation(ClientMiddleware):
        def before_submit(self, spec):
            TENANT.set(TENANT.get() + "!")
            return spec

    with site(Correlation()), tenant("acme"):
        with transaction.atomic():
            on_commit(report).submit()
        assert TENANT.get() == "acme!"


def test_a_rejection_is_raised_after_the_commit():
    committed = []

    def view():
        with transaction.atomic():
            transaction.on_commit(lambda: committed.append(True))
            on_commit(report.options(tags=["reject"]), robust=False).submit()

    with site(SendTenant()) as broker:
        with pytest.raises(Fatal):
            view()
        assert (committed, broker.client.list().tasks) == ([True], [])


def test_a_database_error_in_middleware_does_not_roll_back_silently():
    class Failing(ClientMiddleware):
        def before_submit(self, spec):
            with transaction.atomic(savepoint=False):  # `Model.save` marks the transaction in the same way.
                raise IntegrityError

    with site(Failing()), pytest.raises(InvalidState, match="broken"), transaction.atomic():
        on_commit(report).submit()


class Guard(ClientMiddleware):
    def before_submit(self, spec):
        if connection.in_atomic_block or TENANT.get() == "suspended":
            raise Fatal("rejected by middleware")
        return spec


@pytest.mark.parametrize("route", ["enqueue", "on_commit"])
def test_middleware_that_forbids_an_open_transaction_decides_after_the_commit(route):
    with site(Guard(), SendTenant()) as broker:
        with transaction.atomic():
            for name in ("suspended", "acme"):
                with tenant(name):
                    ROUTES[route]()
        assert [broker.client.get(task.id).headers["tenant"] for task in broker.client.list().tasks] == ["acme"]


@pytest.mark.parametrize("has_request_span", [False, True])
def test_only_a_committed_task_has_a_send_span(has_request_span):
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with site(TracingClient(provider)) as broker:
        for is_rolled_back in (True, False):
            with transaction.atomic():
                if has_request_span:
                    with provider.get_tracer("web").start_as_current_span("request") as request:
                        invoice.enqueue()
                else:
                    invoice.enqueue()
                transaction.set_rollback(is_rolled_back)
        (send,) = [span for span in exporter.get_finished_spans() if span.name == "send default"]
        headers = broker.client.get(send.attributes["messaging.message.id"]).headers
    assert f"{(request if has_request_span else send).get_span_context().span_id:016x}" in headers["traceparent"]


@pytest.mark.parametrize("route", ["on_commit", "submit_on_commit"])
def test_a_repeat_after_the_commit_is_a_duplicate(route, caplog):
    with site(TracingClient(TracerProvider()), RequestId(), SendTenant()) as broker:
        for name, error_count in (("acme", 0), ("acme", 0), ("globex", 1)):
            with transaction.atomic(), tenant(name):
                ROUTES[route](idempotency_key="key")
            assert sum("cannot submit task" in message for message in caplog.messages) == error_count
        assert len(broker.client.list().tasks) == 1


def test_send_with_start_in_a_transaction_is_reported(caplog):
    call = report.options(unique="key").task()
    with site():
        app.signal("poke", int).send_with_start(call, 1)
        assert "send_with_start" not in caplog.text
        with transaction.atomic():
            app.signal("poke", int).send_with_start(call, 1)
    assert "`send_with_start()` does not wait for the transaction" in caplog.text


def test_an_undo_that_on_commit_would_ignore_pauses_the_task():
    app = App()
    book, release = app.task(name="middleware.book")(lambda: None), app.task(name="release")(lambda: None)
    trip = app.durable_task(name="trip")(lambda: on_commit(book.options(undo=release)).submit())
    with memory_broker() as broker:
        broker.run(app)
        handle = trip.submit()
        broker.advance(5)
        assert handle.status().divergence.recorded == book.name
        assert broker.client.list(type=book.name).tasks == []


@pytest.mark.parametrize("middleware", [[], [RequestId()]], ids=["plain", "volatile header"])
@pytest.mark.parametrize("route", ["on_commit", "submit_on_commit"])
def test_repeat_after_an_edited_policy_is_a_duplicate(route, middleware, caplog):
    earlier_app = App()
    earlier_report = earlier_app.durable_task(name=report.name, timeout=30)(lambda: None)
    with site(*middleware) as broker:
        with earlier_app.use(broker.new_client(middleware=middleware)):
            earlier_report.options(idempotency_key="k").submit()
        with transaction.atomic():
            ROUTES[route](idempotency_key="k")
        assert len(broker.client.list().tasks) == 1
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []
