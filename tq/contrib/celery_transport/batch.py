"""Many messages in few requests: what is published in ``with producer.batch():``, as kombu asks a channel for it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tq.client.specs import TaskSpec
from tq.errors import Conflict


class Batch:
    """Of the messages that become tasks; words in passing do not wait for its end."""

    def __init__(self, channel: Any, put: Callable[[str, dict[str, Any]], None], size_max: int) -> None:
        """put: sends one alone, into this queue."""
        self.channel = channel
        self._put = put
        self._size_max = size_max
        self._tasks: list[tuple[TaskSpec, str, dict[str, Any]]] = []  # and queue and message of each

    def publish(self, message: dict[str, Any], **kwargs: Any) -> None:
        self.channel.basic_publish(message, batch=self, **kwargs)

    def add(self, queue: str, message: dict[str, Any]) -> None:
        self._tasks.append((self.channel.connection.build_task_spec(queue, message), queue, message))
        if len(self._tasks) >= self._size_max:
            self.flush()

    def flush(self) -> None:
        """Those that are not refused are sent."""
        tasks, self._tasks = self._tasks, []
        done = self.channel.connection.tq.submit_many([task for task, _, _ in tasks])
        for item, (_, queue, message) in zip(done, tasks, strict=True):
            if isinstance(item.error, Conflict):
                self._put(queue, message)
        for item in done:
            if item.error is not None and not isinstance(item.error, Conflict):
                # Not the error itself: kombu would try again, with the last message alone.
                from kombu.exceptions import BatchPublishError  # kombu 5.7 has both, it and batches

                raise BatchPublishError(
                    f"tq rejected some messages of the batch. The first error was: {item.error}"
                ) from item.error

    def discard(self) -> None:
        self._tasks.clear()

    def close(self) -> None:
        """It holds nothing that must be given back."""
