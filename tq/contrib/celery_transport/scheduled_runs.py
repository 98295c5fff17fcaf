"""Sentry cron check-ins and traces for tasks that the cluster submits on behalf of ``celery beat``.

Celery's scheduler publishes a new message for each run, and that is when Sentry opens a check-in and both SDKs start a
trace. tq's scheduler stores one message, which the cluster submits repeatedly. So beat removes the trace context from
that message and records in ``HEADER`` what it would have reported. The worker reports it when each run starts.

Each SDK is imported only if the application has loaded it.
"""

import sys
import uuid
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from celery import Celery, signals
from celery.schedules import crontab
lazy from opentelemetry import context, propagate, trace
lazy from sentry_sdk.crons import capture_checkin
lazy from sentry_sdk.integrations.celery.beat import _get_monitor_config
lazy from sentry_sdk.utils import match_regex_list

from tq.runtime.capability import Capability

HEADER: Final = "tq_beat"
SLUG: Final = "sentry-monitor-slug"
CONFIG: Final = "sentry-monitor-config"
CHECK_IN: Final = "sentry-monitor-check-in-id"
SENTRY_CELERY: Final = "sentry_sdk.integrations.celery"
OTEL_CELERY: Final = "opentelemetry.instrumentation.celery"


# ---- in beat -------------------------------------------------------------------------------------------


@contextmanager
def untraced() -> Iterator[None]:
    """Keep OpenTelemetry from recording spans inside the block.

    The scheduler publishes each entry once only to capture its message. No task runs as a result, so a span would be
    misleading.
    """
    if not _is_instrumented():
        yield
        return

    # Parent-based samplers, which are the default, drop the children of a span that is not sampled.
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 1, is_remote=False))):
        yield


def prepare_headers(headers: dict[str, Any], entry: Any, own: Collection[str]) -> None:
    """Remove trace headers from a schedule entry's message, and add the entry's monitoring settings.

    The cluster reuses this message for every run, so OpenTelemetry and Sentry headers would put all runs into one
    trace. The headers named in ``own`` are kept, because the entry defines them itself. The monitoring settings tell
    the worker whether to record a span and a Sentry check-in for each run.
    """
    trace_header_names = {"baggage"}
    if "opentelemetry.propagate" in sys.modules:
        trace_header_names |= sys.modules["opentelemetry.propagate"].get_global_textmap().fields
    for header_map in (headers, headers.get("headers") or {}):  # Sentry writes a nested copy
        for name in list(header_map):
            if name not in own and (name in trace_header_names or name.startswith("sentry-")):
                del header_map[name]
    monitoring = {"monitor": _build_monitor(entry), "is_traced": _is_instrumented()}
    if any(monitoring.values()):
        headers[HEADER] = monitoring


def _build_monitor(entry: Any) -> dict[str, Any] | None:
    """Return the Sentry monitor that Celery's own scheduler would use for the entry, if any."""
    integration = _get_sentry_integration()
    if integration is None or not SENTRY_MONITORS.is_available():
        return None
    return _describe_monitor(entry.name, entry.schedule, entry.app, integration.exclude_beat_tasks)


def _describe_monitor(name: str, schedule: Any, app: Celery, excluded: list[str] | None) -> dict[str, Any] | None:
    """Convert a schedule with Sentry's private functions, so that the monitor is the same with either scheduler."""
    if match_regex_list(name, excluded):
        return None
    config = _get_monitor_config(schedule, app, name)
    return {SLUG: name, CONFIG: {**config, "timezone": str(config["timezone"])}} if config else None


def _probe_sentry_monitors() -> bool:
    app = Celery(set_as_current=False, fixups=[])
    monitor = _describe_monitor("probe", crontab(minute=5, app=app), app, None)
    return monitor is not None and monitor[CONFIG]["schedule"]["value"] == "5 * * * *"


SENTRY_MONITORS: Final = Capability(
    "create Sentry cron monitors for Celery's schedules",
    "Scheduled tasks run without checking in.",
    _probe_sentry_monitors,
)


def _get_sentry_integration() -> Any:
    """Return Sentry's Celery integration if it is active with ``monitor_beat_tasks=True``."""
    if SENTRY_CELERY not in sys.modules:
        return None
    integration = sys.modules["sentry_sdk"].get_client().get_integration("celery")
    return integration if integration is not None and integration.monitor_beat_tasks else None


def _is_instrumented() -> bool:
    """Return whether OpenTelemetry's Celery instrumentation is active, without importing it."""
    module = sys.modules.get(OTEL_CELERY)
    # The instrumentor is a singleton, and calling its constructor again could reset its state.
    instrumentor = None if module is None else vars(module.CeleryInstrumentor).get("_instance")
    return instrumentor is not None and bool(instrumentor.is_instrumented_by_opentelemetry)


# ---- in workers ----------------------------------------------------------------------------------------


def install() -> None:
    """Register the Celery signal receiver that reports the start of each scheduled run to Sentry and OpenTelemetry.

    Forked processes inherit the receiver. Repeated calls have no effect.
    """
    signal = signals.task_prerun
    signal.connect(_on_task_prerun, weak=False)
    # Move this receiver to the front. It adds the trace context to the request, which OpenTelemetry's receiver then
    # reads.
    with signal.lock:
        signal.receivers[:] = sorted(signal.receivers, key=lambda pair: pair[1] is not _on_task_prerun)


def _on_task_prerun(task: Any, task_id: str, **_arguments: object) -> None:
    """Record a starting scheduled run's trace span and Sentry check-in, as ``celery beat`` would have done."""
    request = task.request
    monitoring = getattr(request, HEADER, None)
    if monitoring is None:
        return
    # A retry copies the request's headers. It belongs to the same run and must not report a second start, so remove the
    # header.
    request.headers = {name: value for name, value in (request.headers or {}).items() if name != HEADER}
    submitted_ms = uuid.UUID(task_id).int >> 80  # The task ID is a UUIDv7, which starts with its creation time.
    if monitoring["is_traced"] and "opentelemetry.trace" in sys.modules:
        request.update(_record_publish_span(task, task_id, submitted_ms))
    if monitoring["monitor"] is not None and _get_sentry_integration() is not None:
        monitor = {**monitoring["monitor"], CHECK_IN: uuid.UUID(task_id).hex}
        check_in(monitor, "in_progress")
        # Sentry's own receivers close the check-in when they find these headers.
        request.headers |= monitor | {"sentry-monitor-start-timestamp-s": str(submitted_ms / 1000)}


def _record_publish_span(task: Any, task_id: str, submitted_ms: int) -> dict[str, str]:
    """Record the span that beat would have recorded when publishing, and return its context as headers."""
    attributes = {"celery.action": "apply_async", "celery.task_name": task.name, "messaging.message.id": task_id}
    attributes["messaging.destination"] = (task.request.delivery_info or {}).get("routing_key") or ""
    at_ns = submitted_ms * 1_000_000
    span = trace.get_tracer(OTEL_CELERY).start_span(
        f"apply_async/{task.name}", context.Context(), trace.SpanKind.PRODUCER, attributes, start_time=at_ns
    )
    span.end(at_ns)
    headers: dict[str, str] = {}
    propagate.inject(headers, trace.set_span_in_context(span))
    return headers


def find_monitor(headers: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the Sentry cron monitor and check-in ID from a task's message headers, or None if it is not monitored.

    If tq's beat scheduler created the message, the monitor is in tq's own header (``HEADER``), and the task ID serves
    as the check-in ID. If Celery's own scheduler published it, Sentry has written the values to separate headers.
    """
    if monitor := headers.get(HEADER, {}).get("monitor"):
        return {**monitor, CHECK_IN: uuid.UUID(headers["id"]).hex}
    return {name: headers.get(name) for name in (SLUG, CONFIG, CHECK_IN)} if CHECK_IN in headers else None


def check_in(monitor: Mapping[str, Any], status: str) -> None:
    """Report the ``status`` of a scheduled run, such as "in_progress", to its Sentry cron monitor.

    Nothing is sent unless Sentry's Celery integration is active with ``monitor_beat_tasks=True``.
    """
    if _get_sentry_integration() is not None:
        capture_checkin(monitor[SLUG], monitor[CHECK_IN], status, monitor_config=monitor[CONFIG])
