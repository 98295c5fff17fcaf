"""What an app remembers about embedded mode. Every app imports this module, so it must stay light."""

import os
import threading

from tq.util.submission_log import get_submission_logger


class WrapperState:
    """Orders the requests, lifespans and ``stop`` calls that a server's threads make concurrently.

    Attributes:
        request_lock: Held while a request starts the worker. A signal handler may call ``stop`` in that thread.
        lifespan_lock: Held while a lifespan starts or drains the worker. It guards ``open_lifespans``.
        last_stop: A token that identifies the latest ``stop``, or None.
    """

    def __init__(self) -> None:
        self.request_lock = threading.RLock()
        self.lifespan_lock = threading.Lock()
        self.open_lifespans = 0
        self.last_stop: object = None
        self.has_reported_stop = False

    def record_stop(self) -> None:
        """Keep later requests from starting a worker, and wait for any request that is starting one."""
        with self.request_lock:
            self.last_stop = object()


class EmbeddingState:
    """One app's use of ``App.embedded``.

    Attributes:
        requested_address: The queue of the latest ``App.embedded`` call that had a directory.
        selected_address: The value that embedded mode last gave to ``App.brokers``.
        worker_pid: The process in which the app's worker is running, or None. A forked child inherits no worker.
        stopping_maps: The interrupted maps that still need the worker. ``asyncio.gather`` does not wait for them.
    """

    def __init__(self) -> None:
        self.requested_address: str | None = None
        self.selected_address: str | None = None
        self.worker_pid: int | None = None
        self.stopping_maps: set[object] = set()
        self._wrappers_by_pid: dict[int, WrapperState] = {}  # A forked child must not inherit a lock that is held.

    @property
    def wrappers(self) -> WrapperState:
        """The state that this process's wrapped applications share, even if each has its own ``Embedded`` object."""
        return self._wrappers_by_pid.setdefault(os.getpid(), WrapperState())

    def explain_default_address(self) -> str | None:
        """Return why the app's client uses the default address although the app has an embedded queue."""
        if self.requested_address is None or self.selected_address is not None:
            return None
        return (
            f"The app uses this default address instead of {self.requested_address}, because its `app.embedded()` was "
            "never entered. Make this call inside a `with` or `async with` block, or after `start()`. If the block is "
            "in a lifespan, check that the server or the test client runs it"
        )

    def on_task_redefined(self, name: str) -> None:
        if self.worker_pid == os.getpid():
            get_submission_logger("tq.embedded").warning(
                "tq: the embedded worker keeps running the previous definition of %s. To use the new one, call "
                "`stop()` and then `start()`, or enter a new `with` block.",
                name,
            )
