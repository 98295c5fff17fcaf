"""Responses to ``celery inspect ping`` and ``celery status`` for ``tq worker --celery``.

The responder is a thread of the worker process, so it keeps responding while all slots are busy and during a graceful
shutdown. It also receives ``revoke(terminate=True)``. Other remote control commands get no response.
"""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from kombu.exceptions import ChannelError, KombuError

from tq.contrib.celery_transport.revoke import list_revoked_ids
from tq.errors import TqError

POLL_S: Final = 0.2
RETRY_S: Final = 1.0
STOP_S: Final = 1.0

log = logging.getLogger("tq.contrib.under_celery.ping")  # logging configurations use this name


class PingResponder:
    """A node of the app's control mailbox that supports only ``ping`` and termination.

    Args:
        node_name: the name that ``--destination`` selects.
        is_healthy: pings get no response while this returns False.
        terminate: stops the task with this Celery ID, if this worker is running it.
    """

    def __init__(
        self, app: Any, node_name: str, is_healthy: Callable[[], bool], terminate: Callable[[str], None]
    ) -> None:
        self._terminate = terminate
        self._app = app
        self._node = app.control.mailbox.Node(node_name, handlers={"ping": _pong})
        self._is_healthy = is_healthy
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="tq-celery-ping", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join(STOP_S)

    def _run(self) -> None:
        """Respond to ``celery inspect ping`` until stopped, retrying after errors.

        Consecutive errors of the same type are logged only once.
        """
        logged_error_type = None
        while not self._stopped.is_set():
            try:
                self._serve()
            except (KombuError, ChannelError, TqError, OSError) as error:
                if type(error) is not logged_error_type:
                    logged_error_type = type(error)
                    log.warning("tq: cannot respond to `celery inspect ping`, retrying every second: %s", error)
                self._stopped.wait(RETRY_S)

    def _serve(self) -> None:
        with self._app.connection_for_read() as connection:
            self._node.channel = connection.channel()
            self._node.listen(callback=self._on_message).on_decode_error = _report_malformed
            while not self._stopped.is_set():
                with suppress(TimeoutError):
                    connection.drain_events(timeout=POLL_S)

    def _on_message(self, body: Any, message: Any) -> None:
        """Reply to a ping if the worker is healthy, and terminate revoked tasks. Ignore all other messages."""
        try:
            method = body["method"]
            if method == "ping" and self._app.conf.worker_enable_remote_control and self._is_healthy():
                self._node.handle_message(body, message)
            elif method == "terminate" or (method == "revoke" and body["arguments"].get("terminate")):
                for id in list_revoked_ids(body):
                    self._try_to_terminate(id)
        except (TypeError, ValueError, KeyError, AttributeError) as error:
            _report_malformed(message, error)

    def _try_to_terminate(self, id: str) -> None:
        try:
            self._terminate(id)
        except TqError as error:
            log.warning("tq: cannot terminate the revoked task %s. Stop it with `tq cancel`: %s", id, error)


def _report_malformed(_message: object, error: Exception) -> None:
    log.warning("tq: ignored a malformed remote control command: %r", error)


def _pong(_state: object, **_arguments: object) -> dict[str, str]:
    return {"ok": "pong"}
