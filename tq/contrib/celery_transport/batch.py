"""Implements kombu's ``with producer.batch():``, which publishes many messages in few requests."""

from collections.abc import Callable
from typing import Any

lazy from kombu.exceptions import BatchPublishError  # Added in kombu 5.7, together with batches.

from tq.client.specs import TaskSpec
from tq.errors import Conflict


class Batch:
    """A batch of Celery messages that are submitted together as tq tasks.

    A message that does not become a task, because it is sent by publish/subscribe, is sent immediately instead.
    """

    def __init__(self, channel: Any, put: Callable[[str, dict[str, Any]], None], size_max: int) -> None:
        """Create an empty batch, which is submitted automatically when it has ``size_max`` messages.

        ``put`` publishes a single message to a queue. It is the fallback for a message whose task ID is already in use.
        """
        self.channel = channel
        self._put = put
        self._size_max = size_max
        self._tasks: list[tuple[TaskSpec, str, dict[str, Any]]] = []  # Each task with its queue and message.

    def publish(self, message: dict[str, Any], **kwargs: Any) -> None:
        """Publish a message through the channel, which calls ``add`` on this batch if the message becomes a task."""
        self.channel.basic_publish(message, batch=self, **kwargs)

    def add(self, queue: str, message: dict[str, Any]) -> None:
        """Convert a Celery message to a tq task and add it to the batch. Submit the batch if it is now full."""
        self._tasks.append((self.channel.connection.build_task_spec(queue, message), queue, message))
        if len(self._tasks) >= self._size_max:
            self.flush()

    def flush(self) -> None:
        """Submit the collected tasks in one call.

        If a task's ID is already in use (``Conflict``), its message is published again on its own. That path drops the
        message if it is a duplicate, and otherwise gives it another ID. If the broker rejects tasks for any other
        reason, the remaining tasks are still submitted and ``BatchPublishError`` is raised.
        """
        tasks, self._tasks = self._tasks, []
        results = self.channel.connection.tq.submit_many([task for task, _, _ in tasks])
        for item, (_, queue, message) in zip(results, tasks, strict=True):
            if isinstance(item.error, Conflict):
                self._put(queue, message)
        for item in results:
            if item.error is not None and not isinstance(item.error, Conflict):
                # Raising the original error would make kombu retry with only the last message.

                raise BatchPublishError(
                    f"tq rejected some messages of the batch. The first error was: {item.error}"
                ) from item.error

    def discard(self) -> None:
        self._tasks.clear()

    def close(self) -> None:
        """Do nothing, because a batch holds no resources."""
