"""The HTTP server that serves a worker's health checks, and its own, its application's and its process's metrics.

It runs on its own threads, so it responds while a handler blocks the event loop.
"""

import os
import socket
import socketserver
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final

from prometheus_client import REGISTRY, MetricsHandler

from tq.attempt.logger import get_log
from tq.protocol.addresses import format_address
from tq.worker.lifecycle.health import WorkerHealth
from tq.worker.metrics.directory import VARIABLE, MetricsDirectory
from tq.worker.metrics.scrape import ProcessFiles, Scrape
from tq.worker.metrics.task_metrics import OutboxMetrics, TaskMetrics, list_expected_labels
from tq.worker.outbox_relay import OutboxRelay

CONNECTIONS_MAX: Final = 8
IO_TIMEOUT_S: Final = 5
EVICTION_WAIT_S: Final = 1.0
MAINTENANCE_INTERVAL_S: Final = 1.0
POLL_S: Final = 0.25  # How long `stop` may wait for the server's thread.


class RequestHandler(MetricsHandler):
    """Serves the health checks under ``/health/``, and the metrics on every other path."""

    health: WorkerHealth

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if not path.startswith("/health/"):
            super().do_GET()
        elif path == "/health/live":
            self._send_verdict(self.health.find_liveness_problem())
        elif path == "/health/ready":
            self._send_verdict(self.health.find_readiness_problem())
        else:
            self._send_text(HTTPStatus.NOT_FOUND, "unknown health check. Use /health/live or /health/ready.")

    def _send_verdict(self, problem: str | None) -> None:
        self._send_text(HTTPStatus.OK if problem is None else HTTPStatus.SERVICE_UNAVAILABLE, problem or "ok")

    def _send_text(self, status: HTTPStatus, text: str) -> None:
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class MetricsServer(socketserver.ThreadingTCPServer):
    """Serves the metrics on a listening socket, from ``start`` until ``stop``.

    Attributes:
        address: The address that the socket listens on, as ``HOST:PORT``.
        should_accept: Returns False while another of the worker's processes serves the same socket.
        relay: The worker's outbox relay, if it has one. Set it before ``start``.
    """

    daemon_threads = True

    def __init__(self, listener: socket.socket, directory: MetricsDirectory) -> None:
        """``directory`` is the one in which the worker's processes store the application's metrics."""
        self.should_accept: Callable[[], bool] = lambda: True
        self.relay: OutboxRelay | None = None
        self._directory = directory
        self._files = ProcessFiles(directory.path)
        self._connections: list[socket.socket] = []  # The open connections, oldest first.
        self._connections_lock = threading.Lock()
        self._free_connections = threading.BoundedSemaphore(CONNECTIONS_MAX)
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self.serve_forever, args=[POLL_S], name="tq-metrics", daemon=True)
        self._file_thread = threading.Thread(target=self._maintain_files, name="tq-metrics-files", daemon=True)
        super().__init__(listener.getsockname(), MetricsHandler, bind_and_activate=False)
        # The base class has created a socket of its own. Replace it with the one that is already listening.
        self.socket.close()
        self.socket = listener
        listener.setblocking(False)  # A connection can disappear between `select` and `accept`.
        self.address = format_address(listener.getsockname()[:2])

    def start(self, health: WorkerHealth, types: Iterable[str] = (), app: object = None) -> None:
        """Start measuring the attempts of the task ``types`` of ``app``, and start the server's background threads.

        Call this after the app has loaded, because a Celery app forks while it loads, which is unsafe with threads.
        """
        if os.environ.get(VARIABLE) != str(self._directory.path):
            get_log().warning(
                f"the app changed {VARIABLE}, so the metrics of child processes are not exported",
                hint="set the variable with `os.environ.setdefault`",
            )
        expected_labels = list_expected_labels(types, health.core.settings.queues, app)
        health.core.attempts.observer = tasks = TaskMetrics(health, expected_labels)
        collectors = [tasks, *([] if self.relay is None else [OutboxMetrics(self.relay)]), self._files]
        attributes = {"registry": Scrape(collectors, REGISTRY), "timeout": IO_TIMEOUT_S, "health": health}
        self.RequestHandlerClass = type("Handler", (RequestHandler,), attributes)
        self._thread.start()
        self._file_thread.start()
        get_log().info("serving metrics", url=f"http://{self.address}/metrics")

    def stop(self) -> None:
        """Stop accepting connections and compacting files."""
        self._is_stopped.set()
        if self._thread.is_alive():
            self.shutdown()
        if self._file_thread.is_alive():
            self._file_thread.join()  # It would otherwise restore the directory that the caller is about to delete.

    def _maintain_files(self) -> None:
        """Periodically maintain the directory in which the worker's processes store their metrics, until ``stop``.

        The directory is recreated if another program has deleted it. The files of exited processes are merged, so that
        they do not pile up if nothing scrapes this worker.
        """
        while not self._is_stopped.wait(MAINTENANCE_INTERVAL_S):
            try:
                self._directory.restore()
                self._files.compact()
            except Exception as error:  # noqa: BLE001 - no error may end the thread
                get_log().warning("could not maintain the application's metric files", error=repr(error))

    def _evict_oldest_connection(self) -> None:
        """Disconnect the oldest client, which ends its thread if that thread is waiting for the client."""
        with self._connections_lock, suppress(OSError):  # The client may have disconnected already.
            if self._connections:
                self._connections.pop(0).shutdown(socket.SHUT_RDWR)

    # ---- overrides of socketserver's hooks ------------------------------------------------------------

    def get_request(self) -> tuple[socket.socket, Any]:
        """Accept a connection. Pause after an error, because the server would spin while descriptors are exhausted."""
        try:
            if not self.should_accept():
                raise BlockingIOError
            return super().get_request()
        except OSError:
            self._is_stopped.wait(POLL_S)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection on a new thread.

        If ``CONNECTIONS_MAX`` are open, the oldest one is closed, so that idle clients cannot keep a scraper out.
        """
        if not self._free_connections.acquire(blocking=False):
            self._evict_oldest_connection()
            if not self._free_connections.acquire(timeout=EVICTION_WAIT_S):
                self.shutdown_request(request)
                return
        with self._connections_lock:
            self._connections.append(request)
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # The system has no threads left.
            self._free_connections.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Serve one connection on its own thread, and then free its slot among the ``CONNECTIONS_MAX`` connections."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_connections.release()

    def shutdown_request(self, request: Any) -> None:
        """Close a connection, and remove it from the list of open connections from which the oldest is evicted."""
        with self._connections_lock:
            if request in self._connections:
                self._connections.remove(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log the exception that a request raised, unless the scraper merely disconnected."""
        error = sys.exception()
        if not isinstance(error, (ConnectionError, TimeoutError)):
            get_log().warning("could not serve metrics", error=repr(error))
