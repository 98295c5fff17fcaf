"""Sentry and OpenTelemetry setups that write to the file in TELEMETRY_FILE, and only when tq flushes them."""

import json
import logging
import os
from collections.abc import Sequence
from typing import Any

import sentry_sdk
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from sentry_sdk.integrations.atexit import AtexitIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

HOUR_MS = 3_600_000


def write(**record: Any) -> None:
    with open(os.environ["TELEMETRY_FILE"], "a") as file:
        file.write(json.dumps(record) + "\n")


class Buffer(Transport):
    def __init__(self, options: Any = None) -> None:
        super().__init__(options)
        self._events: list[Any] = []

    def capture_envelope(self, envelope: Any) -> None:
        self._events.extend(filter(None, [envelope.get_event()]))

    def flush(self, timeout: float, callback: Any = None) -> None:
        while self._events:
            event = self._events.pop(0)
            write(event=event["exception"]["values"][-1]["type"] if "exception" in event else event["logger"])


class Spans(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for span in spans:
            write(
                span=span.name,
                trace=span.context.trace_id,
                has_parent=span.parent is not None,
                attributes=dict(span.attributes or {}),
            )
        return SpanExportResult.SUCCESS


def init_sentry(*integrations: Any) -> None:
    sentry_sdk.init(
        "http://key@127.0.0.1:1/1",
        transport=Buffer,
        integrations=[LoggingIntegration(event_level=logging.ERROR), *integrations],
        disabled_integrations=[AtexitIntegration()],
        auto_enabling_integrations=False,  # They import every installed framework, which takes seconds.
    )


def new_provider(*, flushes_at_exit: bool = False) -> TracerProvider:
    provider = TracerProvider(shutdown_on_exit=flushes_at_exit)
    provider.add_span_processor(BatchSpanProcessor(Spans(), schedule_delay_millis=HOUR_MS))
    return provider
