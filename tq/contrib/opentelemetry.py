"""Traces from a submit to the attempts that it led to, with OpenTelemetry.

    app = App(middleware=[TracingClient()], worker_middleware=[TracingWorker()])

A submit is a span of kind PRODUCER, which lasts until the broker has answered. Its context travels in the task's
headers (``traceparent``, or whatever your propagator writes). Each attempt is a span of kind CONSUMER, with a
**link** to the submit and a trace of its own: a task may start hours later, or ten times, and a trace that waits for
it would never end. ``child=True`` makes it a child of the submit instead, for tasks that follow at once.

Requires the OpenTelemetry API: ``pip install opentelemetry-api``. Without a configured SDK, no spans are recorded and
no context is propagated.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import attrs
from opentelemetry import propagate, trace
from opentelemetry.context import Context as Carried
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode

from tq import limits
from tq.client.middleware import ClientMiddleware
from tq.client.models import Submitted
from tq.client.specs import TaskSpec
from tq.client.steps import T, Verb
from tq.errors import TqError
from tq.verdicts import RetryAfter, Snooze, Verdict
from tq.version import VERSION
from tq.worker.context import Context
from tq.worker.middleware import Middleware

SYSTEM = "tq"


def _attributes(type: str, queue: str, operation: str, **more: Any) -> dict[str, Any]:
    """By OpenTelemetry's conventions for messaging, as far as they fit."""
    return {
        "messaging.system": SYSTEM, "messaging.operation.name": operation, "messaging.operation.type": operation,
        "messaging.destination.name": queue,
        "tq.task.type": type, **more,
    }  # fmt: skip


def _with_room(headers: dict[str, str], context: dict[str, str]) -> dict[str, str]:
    """What does not fit beside the headers of the task stays here, baggage of some kilobytes
    perhaps: tracing makes no submit fail."""
    size = sum(map(_size, headers.items()))
    for name in sorted(context, key=lambda name: name != "traceparent"):
        before = _size((name, headers[name])) if name in headers else 0
        more = _size((name, context[name])) - before
        if size + more <= limits.HEADERS_BYTES_MAX:
            headers[name] = context[name]
            size += more
    return headers


def _size(header: tuple[str, str]) -> int:
    return sum(len(text.encode()) for text in header)


_SENDING: ContextVar[list[Span] | None] = ContextVar("tq_sending", default=None)
"""Of the request under way, in the order of its tasks."""


class TracingClient(ClientMiddleware):
    """A span for each submit.

    tracer_provider: the global one unless given.
    """

    def __init__(self, tracer_provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("tq", VERSION, tracer_provider)

    def around(self, verb: str, steps: Verb[T]) -> Verb[T]:
        """A span lasts until the broker has answered. Where no answer comes, it says why."""
        sending: list[Span] = []
        before = _SENDING.get()
        _SENDING.set(sending)
        try:
            return (yield from steps)
        except BaseException as error:
            for span in sending:
                _fail(span, error)
            raise
        finally:
            _SENDING.set(before)
            for span in sending:
                span.end()

    def before_submit(self, spec: TaskSpec) -> TaskSpec:
        """Who has made a context for the task himself keeps it: the span has a link to it."""
        given = trace.get_current_span(propagate.extract(spec.headers or {}, Carried())).get_span_context()
        span = self._tracer.start_span(
            f"send {spec.queue}",
            kind=SpanKind.PRODUCER,
            attributes=_attributes(spec.type, spec.queue, "send"),
            links=[Link(given)] if given.is_valid else [],
        )
        sending = _SENDING.get()
        if sending is None:
            span.end()
        else:
            sending.append(span)
        if given.is_valid:
            return spec
        context: dict[str, str] = {}
        propagate.inject(context, trace.set_span_in_context(span))
        headers = _with_room(dict(spec.headers or {}), context)
        return attrs.evolve(spec, headers=headers) if headers else spec

    def after_submit(self, spec: TaskSpec, submitted: Submitted) -> None:
        """The span, and that of the caller, learn the id, or the refusal."""
        error: TqError | None = submitted.error
        name = "tq.task.refused" if error is not None else "tq.task.submitted"
        attributes = {"tq.task.outcome": submitted.outcome, "messaging.message.id": submitted.id}
        trace.get_current_span().add_event(name, attributes)
        if sending := _SENDING.get():
            span = sending.pop(0)
            span.set_attributes(attributes)
            if error is not None:
                _fail(span, error)
            span.end()


def _fail(span: Span, error: BaseException) -> None:
    kind = type(error)
    span.set_attribute("error.type", f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."))
    span.set_status(Status(StatusCode.ERROR, f"{kind.__name__}: {error}"))


class TracingWorker(Middleware):
    """A span for each attempt.

    Args:
        child: an attempt belongs to the trace of its submit, instead of being linked to it.
        tracer_provider: the global one unless given.
    """

    def __init__(self, *, child: bool = False, tracer_provider: trace.TracerProvider | None = None) -> None:
        self._tracer = trace.get_tracer("tq", VERSION, tracer_provider)
        self._is_child = child

    def around(self, ctx: Context, call_next: Callable[[], Any]) -> Any:
        with self._span(ctx):
            return call_next()

    async def around_async(self, ctx: Context, call_next: Callable[[], Awaitable[Any]]) -> Any:
        with self._span(ctx):
            return await call_next()

    @contextmanager
    def _span(self, ctx: Context) -> Iterator[Span]:
        sender = propagate.extract(ctx.headers)
        sent = trace.get_current_span(sender).get_span_context()
        more: dict[str, Any] = (
            {"context": sender} if self._is_child else {"links": [Link(sent)] if sent.is_valid else []}
        )
        attributes = _attributes(
            ctx.type, ctx.queue, "process",
            **{"messaging.message.id": ctx.id, "tq.task.attempt": ctx.attempt, "tq.task.fence": str(ctx.fence)},
        )  # fmt: skip
        with self._tracer.start_as_current_span(
            f"process {ctx.queue}", kind=SpanKind.CONSUMER, attributes=attributes, record_exception=False,
            set_status_on_exception=False, **more,
        ) as span:  # fmt: skip
            try:
                yield span
            except Snooze:
                span.add_event("snoozed")
                raise
            except BaseException as error:
                if not isinstance(error, Verdict) or isinstance(error, RetryAfter):
                    span.record_exception(error)
                _fail(span, error)
                raise
