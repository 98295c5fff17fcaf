"""Trace context in task headers, shared by the Sentry and OpenTelemetry middleware."""

from collections.abc import Mapping
from typing import Final

import attrs

from tq import limits
from tq.client.restricted_hooks import note_trace_headers
from tq.client.specs import TaskSpec
from tq.model.trace_headers import BAGGAGE

TRACE_IDS: Final = ("traceparent", "sentry-trace")


def add_trace_context(spec: TaskSpec, context: Mapping[str, str]) -> TaskSpec:
    """Return the task with the context added to its headers.

    Tracing must never make a submission fail, so a field that would exceed the size limit for headers is omitted. Trace
    IDs are added first. The ``baggage`` header is a list of key-value pairs to which both Sentry and OpenTelemetry
    contribute, so it is merged instead of replaced.
    """
    note_trace_headers(context)
    headers = dict(spec.headers or {})
    size = sum(map(_count_bytes, headers.items()))
    for name in sorted(context, key=lambda name: name not in TRACE_IDS):
        value = _merge_baggage(headers.get(name, ""), context[name]) if name == BAGGAGE else context[name]
        growth = _count_bytes((name, value)) - (_count_bytes((name, headers[name])) if name in headers else 0)
        if size + growth <= limits.HEADERS_BYTES_MAX:
            headers[name] = value
            size += growth
    return attrs.evolve(spec, headers=headers) if headers else spec


def _merge_baggage(old: str, new: str) -> str:
    """Merge two comma-separated ``baggage`` headers. If both have the same key, the value in ``new`` wins."""
    members = [member.strip() for member in f"{old},{new}".split(",")]
    return ",".join({member.partition("=")[0]: member for member in members if member}.values())


def _count_bytes(header: tuple[str, str]) -> int:
    return sum(len(text.encode()) for text in header)
