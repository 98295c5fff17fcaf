"""The HTTP server that exports a worker's own metrics, the application's metrics and those of the main process.

It runs on its own threads, so it responds while a handler blocks the event loop.
"""

from __future__ import annotations

import os
import socket
import socketserver
import sys
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from prometheus_client import REGISTRY, CollectorRegistry, Metric, MetricsHandler

from tq.protocol.addresses import format_address
from tq.worker.core import WorkerCore
from tq.worker.log import get_log
from tq.worker.metrics.directory import VARIABLE
from tq.worker.metrics.process_files import ProcessFiles
from tq.worker.metrics.task_metrics import TaskMetrics

CONNECTIONS_MAX: Final = 8
IO_TIMEOUT_S: Final = 5
COMPACT_INTERVAL_S: Final = 5.0
POLL_S: Final = 0.25  # How long `stop` may wait for the server's thread.


class MetricsServer(socketserver.ThreadingTCPServer):
    """Serves the metrics on a listening socket, from ``start`` until ``stop``.

    Attributes:
        address: The address that the socket listens on, as ``HOST:PORT``.
    """

    daemon_threads = True

    def __init__(self, listener: socket.socket, directory: Path) -> None:
        """``directory`` is the one in which the worker's processes store the application's metrics."""
        self._directory = directory
        self._files = ProcessFiles(directory)
        self._tasks: TaskMetrics | None = None
        self._free_connections = threading.BoundedSemaphore(CONNECTIONS_MAX)
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self.serve_forever, args=[POLL_S], name="tq-metrics", daemon=True)
        registry = CollectorRegistry()
        registry.register(self)
        handler = type("Handler", (MetricsHandler,), {"registry": registry, "timeout": IO_TIMEOUT_S})
        super().__init__(listener.getsockname(), handler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        listener.setblocking(False)  # A connection can disappear between `select` and `accept`.
        self.address = format_address(listener.getsockname()[:2])

    def start(self, core: WorkerCore, slots: int) -> None:
        """Record the attempts of ``core``, and start the threads.

        Call this after the app has loaded, because a Celery app forks while it loads, which is unsafe with threads.
        """
        if os.environ.get(VARIABLE) != str(self._directory):
            get_log().warning(
                f"the app changed {VARIABLE}, so the metrics of child processes are not exported",
                hint="set the variable with `os.environ.setdefault`",
            )
        core.attempts.observer = self._tasks = TaskMetrics(core, slots)
        self._thread.start()
        threading.Thread(target=self._compact_regularly, name="tq-metrics-files", daemon=True).start()
        get_log().info("serving metrics", url=f"http://{self.address}/metrics")

    def stop(self) -> None:
        """Stop accepting connections and compacting files."""
        self._is_stopped.set()
        if self._thread.is_alive():
            self.shutdown()

    def collect(self) -> Iterator[Metric]:
        """Yield each metric family once.

        The default registry also has the application's counters, but only with the values of the main process. It comes
        last, and contributes what is not stored in files: process metrics, ``Info``, ``Enum`` and custom collectors.
        """
        assert self._tasks is not None
        names: set[str] = set()
        for collector in (self._tasks, self._files, REGISTRY):
            for family in _collect_or_warn(collector):
                if family.name not in names:
                    names.add(family.name)
                    yield family

    def _compact_regularly(self) -> None:
        """Limit the number of metric files, even if nothing scrapes this worker."""
        while not self._is_stopped.wait(COMPACT_INTERVAL_S):
            try:
                self._files.compact()
            except Exception as error:  # noqa: BLE001 - a corrupt file raises various errors, and must not end the thread
                get_log().warning("could not combine the metrics of exited processes", error=repr(error))

    # ---- overrides of socketserver's hooks ------------------------------------------------------------

    def get_request(self) -> tuple[socket.socket, Any]:
        """Accept a connection. Pause after an error, because the server would spin while descriptors are exhausted."""
        try:
            return super().get_request()
        except OSError:
            self._is_stopped.wait(POLL_S)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection on a new thread, or close it if ``CONNECTIONS_MAX`` are open."""
        if not self._free_connections.acquire(blocking=False):
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # The system has no threads left.
            self._free_connections.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_connections.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log the exception that a request raised, unless the scraper merely disconnected."""
        error = sys.exception()
        if not isinstance(error, (ConnectionError, TimeoutError)):
            get_log().warning("could not serve metrics", error=repr(error))


def _collect_or_warn(collector: Any) -> Iterable[Metric]:
    """Yield a collector's metrics until it fails. A broken application collector must not hide the other metrics."""
    try:
        yield from collector.collect()
    except Exception as error:  # noqa: BLE001 - collectors are the application's code
        get_log().warning("could not collect some of the application's metrics", error=repr(error))
