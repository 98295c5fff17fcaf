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
from tq.observability.log_bridge.failure_guard import never_raising, report_failure
from tq.observability.log_bridge.hook_base import WorkerCallbacks, is_standard_stream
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
        logger_class = structlog.make_filtering_bound_logger(level)
        # The log methods can also fail outside the processors, for example if a message does not fit its arguments. The
        # wrappers report such an exception instead of raising it.
        for name in _METHODS:
            method = getattr(logger_class, name)
            setattr(logger_class, name, _hide_from_call_site(never_raising(method), method))
            if hasattr(logger_class, f"a{name}"):
                setattr(logger_class, f"a{name}", _never_raising_async(getattr(logger_class, f"a{name}")))


def _hide_from_call_site(hook: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of the wrapper ``hook`` that structlog does not mistake for the place where a line was logged.

    structlog finds that place by skipping the frames whose module name begins with ``structlog``, so the copy gets such
    a module name. It also gets the name and docstring of the wrapped function, ``original``.
    """
    namespace = {**hook.__globals__, "__name__": f"structlog.{__name__}"}
    return update_wrapper(FunctionType(hook.__code__, namespace, closure=hook.__closure__), original)


def _never_raising_async(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an async log method so that it reports a failure and returns None instead of raising."""

    async def log(*args: Any, **kwargs: Any) -> Any:
        try:
            return await method(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - logging must not fail a task
            report_failure(error)
            return None

    return _hide_from_call_site(log, method)


def _wrap_process_event(process: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap structlog's ``_process_event``, which runs the processors, to intercept the line that they render.

    A line for standard output or error is rate-limited and escaped. It is also kept, to be attached to the task's error
    if the attempt fails. If a processor raises, the failure is reported and the line is dropped.
    """

    def observe(bound: Any, method: str, event: Any, values: Values) -> Any:
        args, kwargs = process(bound, method, event, values)
        # The processors did not render a line, for example because they pass the event on to `logging`.
        if len(args) != 1 or not isinstance(args[0], (str, bytes)):
            return args, kwargs
        stream = getattr(getattr(bound, "_logger", None), "_file", None)
        is_console = isinstance(stream, log_setup.LineWriter) or is_standard_stream(stream)
        text = args[0]
        if isinstance(text, bytes):  # from a serializer such as orjson
            return (_sanitize_and_keep(text.decode(errors="replace"), method).encode() if is_console else text,), kwargs
        # Escape sequences in logged values could manipulate a terminal, but the application's renderer also uses them
        # for colours. If no logged value contains an escape character, mark the text as `Coloured`, which keeps the
        # colours. A `Line` was rendered by tq and is already safe.
        if "\x1b" in text and not isinstance(text, Line):
            logged = {"exc_info": method == "exception", **structlog.get_context(bound), **values, "event": event}
            if not has_escape(structlog.contextvars.get_contextvars() | logged):
                text = Coloured(text)
        return (_sanitize_and_keep(text, method) if is_console else text,), kwargs

    # structlog inspects the stack to find where a line was logged, so each wrapper must be hidden from it.
    observe_safely = _hide_from_call_site(never_raising(_hide_from_call_site(observe, process)), process)

    def process_event(bound: Any, method: str, event: Any, values: Values) -> Any:
        result = observe_safely(bound, method, event, values)
        if result is None:
            raise structlog.DropEvent
        return result

    return _hide_from_call_site(process_event, process)


def _sanitize_and_keep(text: str, method: str) -> str:
    """Return a rendered structlog line in the form that may be written to the worker's log.

    The line is escaped and its secrets are masked, unless it is a ``Line``, which tq has rendered itself. It is also
    kept, to be attached to the task's error if the attempt fails. Raises DropEvent if the line exceeds the worker's log
    rate limit.
    """
    if isinstance(text, Line):
        values = text.values
    else:
        # Only the finished text is available. The `FORMATTED` key says that the application rendered it.
        values = {"level": "error" if method == "exception" else method, "event": text, FORMATTED: text}
    is_admitted = WorkerCallbacks.passes_rate_limit(values)
    WorkerCallbacks.keep_for_error(values)
    if not is_admitted:
        raise structlog.DropEvent
    if isinstance(text, Line):
        return text
    if parse_json_line(text) is not None:  # The application rendered JSON, which needs a single line in a JSON log.
        return mask_secrets(escape_json_controls(text.replace("\n", " ") if log_setup.is_json() else text))
    if log_setup.is_json():  # The application rendered text, which becomes the message of a JSON entry.
        return log_setup.render_line({"level": values["level"], "event": text})
    # `Coloured` marks a line whose escape sequences are all the application's own colours.
    return mask_secrets(escape_entry(text, keep_colours=isinstance(text, Coloured)))
