"""Hooks in structlog that route an application's log lines to the worker's log and capture them for task errors.

Every bound logger runs its processors in ``_process_event``, whatever the application has configured. The hook looks
only at the result, so it never sees a line that a processor dropped or a value that a processor masked.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache, update_wrapper
from types import FunctionType
from typing import Any, Final

import structlog

from tq.observability import log_setup
from tq.observability.log_bridge.failure_guard import guarded, report_failure
from tq.observability.log_bridge.hook_base import Listener, is_standard_stream
from tq.observability.log_format import FORMATTED, Coloured, Line, Values, escape_entry, has_escape, parse_json_line
from tq.util.redact import mask_secrets
from tq.util.shell_quote import escape_json_controls

_PROCESS_EVENT: Final = "_process_event"  # structlog documents it for custom wrapper classes.
_METHODS: Final = ("debug", "info", "msg", "warn", "warning", "error", "exception", "critical", "fatal", "log")


@cache
def install() -> None:
    """Patch structlog once, so that tq observes every rendered line and a failing log call cannot fail a task."""
    base = structlog.BoundLoggerBase
    setattr(base, _PROCESS_EVENT, _wrap_process_event(getattr(base, _PROCESS_EVENT)))
    for level in (logging.NOTSET, *log_setup.LEVELS.values(), logging.CRITICAL):
        kind = structlog.make_filtering_bound_logger(level)
        # These methods can fail outside the processors, for example if a message does not fit its arguments.
        for name in _METHODS:
            method = getattr(kind, name)
            setattr(kind, name, _hide_frame(guarded(method), method))
            if hasattr(kind, f"a{name}"):
                setattr(kind, f"a{name}", _guarded_async(getattr(kind, f"a{name}")))


def _hide_frame(hook: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    """Keep ``hook`` out of call site information: structlog skips frames whose module name begins with its own."""
    namespace = {**hook.__globals__, "__name__": f"structlog.{__name__}"}
    return update_wrapper(FunctionType(hook.__code__, namespace, closure=hook.__closure__), original)


def _guarded_async(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an async log method so that it reports a failure and returns None instead of raising."""

    async def log(*args: Any, **kwargs: Any) -> Any:
        try:
            return await method(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - logging must not fail a task
            report_failure(error)
            return None

    return _hide_frame(log, method)


def _wrap_process_event(process: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap structlog's ``_process_event``, which runs the processors, to intercept the line that they render.

    A line for standard output or error is rate-limited, captured and escaped. If a processor raises, the failure is
    reported and the line is dropped.
    """

    def observe(bound: Any, method: str, event: Any, values: Values) -> Any:
        """Run the processors, and pass the rendered line through ``_admit`` if it is going to standard output or error.

        Terminal colours are preserved only if they come from the renderer and not from a logged value.
        """
        args, kwargs = process(bound, method, event, values)
        if len(args) != 1 or not isinstance(args[0], (str, bytes)):
            return args, kwargs
        stream = getattr(getattr(bound, "_logger", None), "_file", None)
        is_console = isinstance(stream, log_setup.LineWriter) or is_standard_stream(stream)
        text = args[0]
        if isinstance(text, bytes):  # from a serializer such as orjson
            return (_admit(text.decode(errors="replace"), method).encode() if is_console else text,), kwargs
        if "\x1b" in text and not isinstance(text, Line):
            logged = {"exc_info": method == "exception", **structlog.get_context(bound), **values, "event": event}
            if not has_escape(structlog.contextvars.get_contextvars() | logged):
                text = Coloured(text)
        return (_admit(text, method) if is_console else text,), kwargs

    observe_safely = _hide_frame(guarded(_hide_frame(observe, process)), process)

    def process_event(bound: Any, method: str, event: Any, values: Values) -> Any:
        """Process one log event. The guarded call returns None after a failure, and the line is then dropped."""
        result = observe_safely(bound, method, event, values)
        if result is None:
            raise structlog.DropEvent
        return result

    return _hide_frame(process_event, process)


def _admit(text: str, method: str) -> str:
    """Return a rendered line in the form that may be written to the worker's log: escaped, and with secrets masked.

    The line is also captured, to be stored with the task's error if the attempt fails. Raises DropEvent if it exceeds
    the worker's rate limit. A ``Line`` was rendered by tq and needs no escaping.
    """
    if isinstance(text, Line):
        values = text.values
    else:
        values = {"level": "error" if method == "exception" else method, "event": text, FORMATTED: text}
    is_admitted = Listener.admit(values)
    Listener.keep(values)
    if not is_admitted:
        raise structlog.DropEvent
    if isinstance(text, Line):
        return text
    if parse_json_line(text) is not None:
        return mask_secrets(escape_json_controls(text.replace("\n", " ") if log_setup.is_json() else text))
    if log_setup.is_json():
        return log_setup.render_line({"level": values["level"], "event": text})
    return mask_secrets(escape_entry(text, keep_colours=isinstance(text, Coloured)))
