"""Detects that an embedded queue has lost its last worker while the host is still running (``unserved_queues.py``)."""

import threading
from collections.abc import Callable
from typing import Final, Self

from tq.client.unserved_queues import UNSERVED
from tq.errors import TqError
from tq.net.embedded.log import get_log

POLL_S: Final = 0.5


class WorkerWatch:
    """A context manager that marks a queue as unserved once it has had no worker for ``grace_s``.

    The grace period lets a server start the replacement of this process, as gunicorn does after SIGHUP.
    """

    def __init__(self, address: str, has_worker: Callable[[], bool], grace_s: float) -> None:
        self._address = address
        self._has_worker = has_worker
        self._grace_s = grace_s
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="tq-worker-watch", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._closed.set()
        self._thread.join()
        UNSERVED.discard(self._address)

    def _run(self) -> None:
        unserved_s = 0.0
        while not self._closed.wait(POLL_S):
            try:
                unserved_s = 0 if self._has_worker() else unserved_s + POLL_S
            except TqError as error:  # The waiting calls report an outage themselves.
                get_log().debug("tq: cannot list the queue's workers: %s", error.message)
            if unserved_s > self._grace_s:
                UNSERVED.add(self._address)
            else:
                UNSERVED.discard(self._address)
