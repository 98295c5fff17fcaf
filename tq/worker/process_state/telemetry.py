"""Flushing of Sentry and OpenTelemetry before a worker process exits or restarts.

Both SDKs send from background threads and rely on ``atexit`` for the last batch. That hook does not run before ``exec``
or ``os._exit``, and it runs too late if a task left a non-daemon thread behind. This module imports neither SDK: it
flushes only those that the application has loaded.
"""

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final

from tq.attempt.logger import get_log
from tq.system import RealClock

FLUSH_MS: Final = 5_000
"""The limit for all SDKs together. It must stay below a child's time to exit (``processes.CLOSE_TIMEOUT_S``)."""
GLOBAL_PROVIDERS: Final = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry.logs": "get_logger_provider",
    "opentelemetry._logs": "get_logger_provider",  # the module's name in older releases
}

_providers: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def register(provider: object) -> None:
    """Include an OpenTelemetry provider that is not the global one in every later flush."""
    _providers.add(provider)


def flush(timeout_ms: int = FLUSH_MS) -> None:
    """Send buffered events, spans, metrics and log records. Failures are logged, never raised.

    Each SDK is flushed on its own thread, because exporters may ignore timeouts and one must not delay the others.
    """
    clock = RealClock()
    until_ms = clock.monotonic_ms() + timeout_ms
    threads = []
    for name, flusher in _find_flushers():
        thread = threading.Thread(target=_run_flusher, args=(name, flusher), name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            get_log().warning("could not flush telemetry before exiting", sdk=name, error=str(error))
        else:
            threads.append(thread)
    for thread in threads:
        thread.join(max(0, until_ms - clock.monotonic_ms()) / 1000)
        if thread.is_alive():
            get_log().warning("flushing telemetry timed out; buffered data may be lost", sdk=thread.name)


def _find_flushers() -> list[tuple[str, Callable[[], object]]]:
    providers = list(_providers)
    for module, getter in GLOBAL_PROVIDERS.items():
        # vars() avoids the deprecation warnings that a renamed module raises on attribute access.
        get = vars(sys.modules[module]).get(getter) if module in sys.modules else None
        if get is not None:
            providers.append(get())
    # A provider can be in both sets. Placeholder providers have nothing to flush.
    unique = {id(provider): provider for provider in providers if hasattr(provider, "force_flush")}
    flushers = [(f"OpenTelemetry {type(provider).__name__}", provider.force_flush) for provider in unique.values()]
    get_client = getattr(sys.modules.get("sentry_sdk"), "get_client", None)
    if get_client is not None:
        flushers.append(("Sentry", get_client().flush))
    return flushers


def _run_flusher(name: str, flusher: Callable[[], object]) -> None:
    try:
        flusher()
    except Exception as error:  # noqa: BLE001 - an exporter must not prevent the exit
        get_log().warning("could not flush telemetry before exiting", sdk=name, error=repr(error))
