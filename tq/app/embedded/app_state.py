"""What an app remembers about embedded mode. Every app imports this module, so it must stay light."""

from __future__ import annotations

import os

from tq.util.submission_log import get_submission_logger


class EmbeddingState:
    """One app's use of ``App.embedded``.

    Attributes:
        requested_address: The queue of the latest ``App.embedded`` call that had a directory.
        selected_address: The value that embedded mode last gave to ``App.brokers``.
        worker_pid: The process in which the app's worker is running, or None. A forked child inherits no worker.
    """

    def __init__(self) -> None:
        self.requested_address: str | None = None
        self.selected_address: str | None = None
        self.worker_pid: int | None = None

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
