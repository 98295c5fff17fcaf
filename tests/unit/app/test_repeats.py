"""Tracing and volatile headers never turn a repeat into a conflict, and another tenant's task is never a duplicate."""

import asyncio
import sqlite3
from contextlib import closing, contextmanager

import pytest
import sentry_sdk
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.sdk.trace import TracerProvider

from tests.support.outbox import begin_outbox
from tests.unit.app.client_middleware import RequestId
from tests.unit.app.custom_codecs import Randomized
from tests.unit.contrib.outbox.fixtures import url
from tq import App, BatchRefused, BrokerUnavailable, Conflict, TaskSpec, group
from tq.client.operations import duplicates as client_repeats
from tq.contrib.opentelemetry import TracingClient
from tq.contrib.outbox import Relay
from tq.contrib.sentry import SentryClient
from tq.testing import memory_broker

__all__ = ["url"]


class Discard(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope): ...


@contextmanager
def request(tenant):
    """A web request with new traces, whose baggage has the tenant."""
    token = context.attach(baggage.set_baggage("tenant", tenant))
    with sentry_sdk.isolation_scope() as scope:
        scope.set_client(sentry_sdk.Client(transport=Discard(), default_integrations=False))
        scope.set_new_propagation_context()
        try:
            yield
        finally:
            context.detach(token)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


@pytest.fixture(params=["tracing", "request ID"])
def app(request, broker):
    others = [RequestId()] if request.param == "request ID" else []
    return make_app(broker, TracingClient(TracerProvider()), SentryClient(), *others)


def make_app(broker, *middleware):
    app = App(middleware=middleware)
    app.task(name="send")(lambda order: None)
    broker.use(app)
    return app


def keyed(app, key="key"):
    return app.tasks["send"].options(idempotency_key=key)


def through_outbox(app, order, url):
    with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as connection:
        with connection, begin_outbox(connection):
            keyed(app).submit(order)
        Relay(url, app).send()
        with connection:
            if connection.execute("DELETE FROM tq_outbox").rowcount:
                raise Conflict("the relay rejected the row")


def chain(app, order, url):
    send = app.tasks["send"]
    send.task(order).then(send.task(2)).then(send.task(3)).submit(idempotency_key="key")


ROUTES = {
    "submit": lambda app, order, url: keyed(app).submit(order),
    "asubmit": lambda app, order, url: asyncio.run(keyed(app).asubmit(order)),
    "ID": lambda app, order, url: app.tasks["send"].options(id="00000000-0000-7000-8000-000000000001").submit(order),
    "client": lambda app, order, url: app.client.submit_spec(keyed(app).spec(order)),
    "batch": lambda app, order, url: keyed(app).submit_many([(order,), (order,)]),
    "atomic batch": lambda app, order, url: keyed(app).submit_many([(order,), (order,)], atomic=True),
    "chain": chain,
    "group": lambda app, order, url: group([app.tasks["send"].task(order)]).submit(idempotency_key="key"),
    "outbox": through_outbox,
}


@pytest.mark.parametrize("route", ROUTES)
def test_only_the_same_call_of_the_same_tenant_is_a_duplicate(broker, app, url, route):
    with request("acme"):
        ROUTES[route](app, 1, url)
    tasks = broker.client.list().tasks
    assert {"traceparent", "sentry-trace", "baggage"} <= broker.client.get(tasks[0].id).headers.keys()
    with request("acme"):
        ROUTES[route](app, 1, url)
    for tenant, order in (("globex", 1), ("acme", 2)):
        with request(tenant), pytest.raises((Conflict, BatchRefused)):
            ROUTES[route](app, order, url)
    assert [task.id for task in broker.client.list().tasks] == [task.id for task in tasks]


def test_a_batch_keeps_the_outcomes_of_its_other_tasks(broker, monkeypatch):
    app = make_app(broker, RequestId())
    existing = keyed(app).submit(1)

    def submit(new_key):
        specs = [keyed(app, new_key).spec(1), keyed(app).spec(1), keyed(app).spec(2), TaskSpec("send", priority="x")]
        return app.client.submit_many(specs)

    items = submit("new")
    assert [item.outcome for item in items] == ["created", "duplicate", "conflict", "invalid"]
    assert items[1].id == existing.id

    def fail(*args):
        raise BrokerUnavailable("no response")

    monkeypatch.setattr(client_repeats, "_read_task", fail)
    assert [item.outcome for item in submit("newer")] == ["created", "not_done", "not_done", "invalid"]


def test_the_error_names_what_differs(app):
    with request("acme"):
        existing = keyed(app).submit(1)
    for tenant, task, order, part in [
        ("globex", keyed(app), 1, "headers.baggage"),
        ("acme", keyed(app), 2, "payload"),
        ("acme", keyed(app).options(timeout=5), 1, "timeout"),
    ]:
        with request(tenant), pytest.raises(Conflict, match=part) as error:
            task.submit(order)
        assert error.value.detail["differs"] == [part]
        assert ("timestamp" in error.value.message) == (part == "payload")
        assert task.handle(error.value.detail["id"]).id == existing.id


def test_only_traces_are_ignored_if_the_existing_task_is_purged(broker):
    for name, middleware in (("traced", TracingClient(TracerProvider())), ("numbered", RequestId())):
        client = broker.new_client(middleware=[middleware])
        first = client.submit("send", idempotency_key=name)
        client.cancel(first.id)
        client.purge(first.id)
        (repeat,) = client.submit_many([TaskSpec("send", idempotency_key=name)])
        assert (repeat.id, repeat.outcome) == (first.id, "duplicate" if name == "traced" else "conflict")


def test_another_tenant_is_a_conflict_although_the_encrypted_arguments_are_gone(broker):
    app = App(middleware=[TracingClient(TracerProvider()), RequestId()], codec=Randomized())

    @app.durable_task(name="count")
    def count(n: int) -> None:
        if n:
            count.continue_as_new(n - 1)

    broker.run(app)
    task = count.options(idempotency_key="key")
    with request("acme"):
        task.submit(1).result()
        assert task.submit(1).outcome == "duplicate"
    with request("globex"), pytest.raises(Conflict):
        task.submit(1)


def test_middleware_sees_one_submission_with_its_final_outcome(broker):
    class Observer(RequestId):
        def after_submit(self, spec, submitted):
            outcomes.append(submitted.outcome)

    outcomes, app = [], make_app(broker, Observer())
    keyed(app).submit(1)
    keyed(app).submit(1)
    assert outcomes == ["created", "duplicate"]


def test_another_propagators_span_is_volatile_but_its_tenant_is_not(broker, monkeypatch):
    class Custom(TextMapPropagator):
        fields = frozenset({"span", "tenant"})

        def extract(self, carrier, context=None, getter=None):
            return context

        def inject(self, carrier, context=None, setter=None):
            carrier["span"] = str(trace.get_current_span(context).get_span_context().span_id)
            carrier["tenant"] = str(baggage.get_baggage("tenant"))

    monkeypatch.setattr(propagate, "get_global_textmap", Custom)
    app = make_app(broker, TracingClient(TracerProvider()))
    with request("acme"):
        assert [keyed(app).submit(1).outcome for _ in range(2)] == ["created", "duplicate"]
    with request("globex"), pytest.raises(Conflict, match=r"headers\.tenant"):
        keyed(app).submit(1)


def test_a_propagator_that_needs_a_request_breaks_neither_a_client_nor_a_repeat(broker, monkeypatch, caplog):
    calls = []

    class NeedsRequest(TextMapPropagator):
        fields = frozenset()

        def extract(self, carrier, context=None, getter=None):
            return context

        def inject(self, carrier, context=None, setter=None):
            calls.append(carrier)
            raise LookupError("no request")

    monkeypatch.setattr(propagate, "get_global_textmap", NeedsRequest)
    middleware = TracingClient(TracerProvider())
    broker.new_client(middleware=[middleware])
    assert calls == []
    assert middleware.volatile_headers == ()  # A relay reads this when a row conflicts.
    assert "no request" in caplog.text
