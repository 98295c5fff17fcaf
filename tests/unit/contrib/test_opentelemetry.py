"""The spans that the OpenTelemetry SDK records, on an in-memory broker."""

from collections.abc import Iterator

import pytest
from opentelemetry import baggage, context
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

from tests.support.blocking_waits import block_for
from tq import limits, sleep, step
from tq.app.app import App
from tq.client.specs import Retry, TaskSpec
from tq.client.sync_client import Client
from tq.contrib.opentelemetry import TracingClient, TracingWorker
from tq.errors import BrokerUnavailable, NotFound, TaskFailed
from tq.testing import MemoryBroker, memory_broker
from tq.verdicts import Snooze
from tq.worker.context import current


class Traced:
    def __init__(self, *, child: bool) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.app = App(
            middleware=[TracingClient(self.provider)],
            worker_middleware=[TracingWorker(child=child, tracer_provider=self.provider)],
        )

        @self.app.task(name="greet", retry=Retry(max_attempts=2, backoff_base=1))
        def greet(name: str) -> str:
            if name == "later" and self.started < 1:
                self.started += 1
                raise Snooze(1)
            if name == "nobody":
                raise ValueError("who?")
            return current().headers.get("traceparent", "")

        @self.app.task(name="agreet")
        async def agreet() -> str:
            return "hello"

        self.greet, self.agreet, self.started = greet, agreet, 0

    def spans(self, kind: SpanKind) -> list[ReadableSpan]:
        return [span for span in self.exporter.get_finished_spans() if span.kind is kind]


@pytest.fixture(params=[False, True], ids=["linked", "child"])
def traced(request: pytest.FixtureRequest) -> Traced:
    return Traced(child=request.param)


@pytest.fixture
def broker(traced: Traced) -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        client = broker.new_client(middleware=[TracingClient(traced.provider)])
        with traced.app.use(client):
            broker.worker(traced.app)
            yield broker


def test_attempt_span_refers_to_its_submission(
    traced: Traced, broker: MemoryBroker, request: pytest.FixtureRequest
) -> None:
    tracer = traced.provider.get_tracer("test")
    with tracer.start_as_current_span("request") as outer:
        handle = traced.greet.submit("Ada")
    sent_as = handle.result(timeout=10)
    (send,), (process,) = traced.spans(SpanKind.PRODUCER), traced.spans(SpanKind.CONSUMER)
    assert send.parent is not None
    assert send.parent.span_id == outer.get_span_context().span_id
    assert sent_as.split("-")[1:3] == [f"{send.context.trace_id:032x}", f"{send.context.span_id:016x}"]
    assert process.attributes is not None
    assert process.attributes["messaging.message.id"] == handle.id
    for span, operation in ((send, "send"), (process, "process")):
        assert span.attributes is not None
        assert {
            "messaging.system": "tq",
            "messaging.operation.name": operation,
            "messaging.destination.name": "default",
        }.items() <= {**span.attributes}.items()
        assert "error.type" not in span.attributes
    assert (process.name, send.name) == ("process default", "send default")
    if "child" in request.node.name:
        assert process.parent is not None
        assert process.parent.span_id == send.context.span_id
    else:
        assert process.parent is None
        assert [link.context.span_id for link in process.links] == [send.context.span_id]
    assert traced.exporter.get_finished_spans()[1].events[0].name == "tq.task.submitted"


def test_each_attempt_has_a_span_that_records_failures(traced: Traced, broker: MemoryBroker) -> None:
    with pytest.raises(TaskFailed):
        traced.greet.submit("nobody").result(timeout=60)
    first, second = traced.spans(SpanKind.CONSUMER)
    assert first.status.status_code is second.status.status_code is StatusCode.ERROR
    assert [event.name for event in first.events] == ["exception"]
    assert (first.attributes or {})["error.type"] == "ValueError"
    assert [(span.attributes or {})["tq.task.attempt"] for span in (first, second)] == [1, 2]


def test_snooze_is_not_a_failure(traced: Traced, broker: MemoryBroker) -> None:
    traced.greet.submit("later").result(timeout=60)
    first, second = traced.spans(SpanKind.CONSUMER)
    assert first.status.status_code is second.status.status_code is StatusCode.UNSET
    assert [event.name for event in first.events] == ["snoozed"]


def test_async_tasks_are_traced(traced: Traced, broker: MemoryBroker) -> None:
    assert traced.agreet.submit().result(timeout=10) == "hello"
    assert [span.name for span in traced.spans(SpanKind.CONSUMER)] == ["process default"]


def test_oversized_baggage_is_not_propagated(traced: Traced, broker: MemoryBroker) -> None:
    """Baggage alone can exceed the size limit for headers."""
    token = context.attach(baggage.set_baggage("a", "x" * 4000))
    try:
        small = traced.greet.options(headers={"mine": "y" * 1000}).submit("Ada").status().headers
        large = traced.greet.options(headers={"mine": "y" * 5000}).submit("Ada").status().headers
        full = (
            traced.greet.options(headers={"mine": "y" * (limits.HEADERS_BYTES_MAX - 4)}).submit("Ada").status().headers
        )
    finally:
        context.detach(token)
    assert [set(headers) for headers in (small, large, full)] == [
        {"mine", "traceparent", "baggage"},
        {"mine", "traceparent"},
        {"mine"},
    ]


def test_failed_submission_is_an_error_span(traced: Traced) -> None:
    client = Client("127.0.0.1:1", timeout=0.3, middleware=[TracingClient(traced.provider)])
    with client, pytest.raises(BrokerUnavailable):
        client.submit("greet", queue="mail")
    (send,) = traced.spans(SpanKind.PRODUCER)
    assert send.name == "send mail"
    assert (send.attributes or {})["error.type"] == "tq.errors.BrokerUnavailable"
    assert send.status.status_code is StatusCode.ERROR
    assert (send.end_time or 0) - (send.start_time or 0) > 200_000_000, "it lasted as long as the try"


def test_each_batch_item_has_its_own_outcome(traced: Traced, broker: MemoryBroker) -> None:
    client = broker.new_client(middleware=[TracingClient(traced.provider)])
    done = client.submit_many([TaskSpec("greet"), TaskSpec("greet", headers={"": "no name"}), TaskSpec("greet")])
    spans = traced.spans(SpanKind.PRODUCER)
    assert [(span.attributes or {})["messaging.message.id"] for span in spans] == [item.id for item in done]
    assert ["error.type" in (span.attributes or {}) for span in spans] == [False, True, False]


def test_existing_trace_context_is_kept(traced: Traced, broker: MemoryBroker) -> None:
    traceparent = f"00-{7:032x}-{8:016x}-01"
    assert traced.greet.options(headers={"traceparent": traceparent}).submit("Ada").result(timeout=10) == traceparent
    (send,) = traced.spans(SpanKind.PRODUCER)
    assert [link.context.span_id for link in send.links] == [8]


def test_nothing_is_propagated_without_an_sdk() -> None:
    app = App()
    app.task(name="plain")(lambda: None)
    with memory_broker() as broker:
        with app.use(broker.new_client(middleware=[TracingClient()])):
            handle = app.tasks["plain"].submit()
            assert handle.status().headers == {}
        with pytest.raises(NotFound):
            broker.client.get("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")


def test_baggage_reaches_the_task_and_the_tasks_that_it_submits(traced: Traced) -> None:
    seen = []

    @traced.app.task
    def relay(hops: int) -> None:
        seen.append(baggage.get_baggage("tenant"))
        if hops:
            block_for(relay.submit(hops - 1))

    with memory_broker() as broker, traced.app.use(broker.new_client(middleware=[TracingClient(traced.provider)])):
        broker.worker(traced.app)
        token = context.attach(baggage.set_baggage("tenant", "acme"))
        handle = relay.options(headers={"baggage": "mine=1"}).submit(1)
        context.detach(token)
        handle.result(timeout=10)
        relay.submit(0).result(timeout=10)
        assert handle.status().headers["baggage"] == "mine=1,tenant=acme"
    assert seen == ["acme", "acme", None]


def test_a_suspension_is_not_an_error_but_a_rejected_result_is(traced: Traced) -> None:
    @traced.app.durable_task
    def export() -> str:
        sleep(3600)
        return "x" * (limits.RESULT_BYTES_MAX + 1)

    with memory_broker() as broker, traced.app.use(broker.new_client()):
        broker.worker(traced.app)
        with pytest.raises(TaskFailed):
            export.submit().result(timeout=7200)
    first, second = traced.spans(SpanKind.CONSUMER)
    assert (first.status.status_code, [event.name for event in first.events]) == (StatusCode.UNSET, ["suspended"])
    assert (second.status.status_code, (second.attributes or {})["error.type"]) == (StatusCode.ERROR, "ResultTooLarge")


def test_an_error_that_cannot_be_printed_stays_the_tasks_error(traced: Traced) -> None:
    class Unprintable(Exception):
        def __str__(self) -> str:
            raise KeyError

    @traced.app.task(retry=Retry(max_attempts=1))
    def fail() -> None:
        raise Unprintable

    with memory_broker() as broker, traced.app.use(broker.new_client()):
        broker.worker(traced.app)
        handle = fail.options(headers={"traceparent": "invalid", "baggage": "=,;"}).submit()
        with pytest.raises(TaskFailed):
            handle.result(timeout=10)
        assert handle.status().error[0].endswith("Unprintable")
    (span,) = traced.spans(SpanKind.CONSUMER)
    assert (span.status.status_code, [event.name for event in span.events]) == (StatusCode.ERROR, ["exception"])


def test_span_has_the_error_that_paused_its_task(traced: Traced) -> None:
    @step(name="bill")
    def bill() -> None:
        raise NameError("amuont")

    @traced.app.durable_task(name="subscription", pause_on=NameError)
    def subscription() -> None:
        bill()

    with memory_broker() as broker:
        broker.run(traced.app)
        subscription.submit()
        broker.advance(5)
    (span,) = traced.spans(SpanKind.CONSUMER)
    assert (span.status.status_code, span.attributes["error.type"]) == (StatusCode.ERROR, "NameError")
    assert [event.name for event in span.events] == ["paused", "exception"]
