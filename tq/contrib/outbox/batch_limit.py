"""The size of a relay's batches. Repeating a batch that is too large for a slow link would never deliver a row."""

from typing import Final

from tq.limits import KIB, MIB

BATCH_BYTES_MAX: Final = 4 * MIB
"""The most row data that is in memory at a time, unless a single row is larger."""
BATCH_BYTES_MIN: Final = 32 * KIB
QUICK_BATCH_MS: Final = 1_000
"""After a batch that has taken less, one of twice the size is well within the timeout of a request."""
SLOWEST_BYTES_PER_S: Final = 16 * KIB


class BatchLimit:
    """Halves after a batch that has got no response, and grows again after quick ones.

    Attributes:
        size: The maximum number of bytes in the next batch, unless its first row is larger.
    """

    def __init__(self) -> None:
        self.size = BATCH_BYTES_MAX
        self._batch_bytes = 0
        self._started_ms = 0

    @property
    def extra_timeout_s(self) -> float:
        """The additional time for sending the current batch, if it is one row that exceeds the limit."""
        return self._batch_bytes / SLOWEST_BYTES_PER_S if self._batch_bytes > self.size else 0

    def on_start(self, batch_bytes: int, now_ms: int) -> None:
        self._batch_bytes, self._started_ms = batch_bytes, now_ms

    def on_response(self, now_ms: int) -> None:
        if now_ms - self._started_ms < QUICK_BATCH_MS:
            self.size = min(BATCH_BYTES_MAX, max(self.size, 2 * self._batch_bytes))
        self._batch_bytes = 0

    def on_failure(self) -> None:
        if self._batch_bytes > BATCH_BYTES_MIN:
            self.size = min(self.size, max(BATCH_BYTES_MIN, self._batch_bytes // 2))
        self._batch_bytes = 0
