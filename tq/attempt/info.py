"""The public part of an attempt's state."""

from tq.util.interrupt_safe import Event
from tq.util.units import Seconds, as_seconds


class AttemptInfo:
    """The members that ``Context`` inherits and documents. Its subclasses set the attributes."""

    __slots__ = (
        "_cancel_event",
        "attempt",
        "cancelled",
        "checkpoint_data",
        "content_type",
        "crashes",
        "deadline",
        "draining",
        "fence",
        "headers",
        "lost",
        "max_attempts",
        "order_key",
        "queue",
        "type",
    )

    type: str
    queue: str
    attempt: int
    max_attempts: int
    crashes: int
    fence: int
    deadline: float | None
    headers: dict[str, str]
    content_type: str
    order_key: str | None
    cancelled: bool
    draining: bool
    lost: bool
    checkpoint_data: bytes | None
    _cancel_event: Event | None

    @property
    def id(self) -> str:
        """The task's ID, as a UUID string. It is the same in every attempt."""
        digits = self.id_bytes.hex()  # type: ignore[attr-defined]  # The attribute is internal.
        return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"

    def wait_cancelled(self, timeout: Seconds) -> bool:
        """Block the calling thread until ``cancelled`` is set or the timeout elapses.

        Use it in place of ``time.sleep``, which a cancellation cannot interrupt. Do not call it in an ``async def``
        task: those are cancelled at their ``await`` expressions.

        Args:
            timeout: The maximum time to wait, in seconds.

        Returns:
            True if the function should stop, or False if the timeout elapsed first.
        """
        timeout = as_seconds(timeout)
        event = self._cancel_event
        if event is None:
            event = self._cancel_event = Event()
        # Check the flag after publishing the event. A concurrent ``cancel`` then either sees the event or has already
        # set the flag.
        if self.cancelled:
            return True
        event.wait(timeout)
        return self.cancelled
