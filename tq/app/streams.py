"""Streaming of partial results, from ``current().stream(part)`` to ``handle.stream()``.

A background thread publishes the parts (see ``tq/client/operations/streams.py``), so a task never waits for that. Parts
are dropped while more than ``BUFFER_BYTES_MAX`` are waiting to be sent.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, Final

from tq import limits
from tq.app.effects import Effects, arun_effects, client_call, run_effects
from tq.client.fork_safety import register_for_fork
from tq.client.operations.streams import END, Part, StreamPage, decode_part, encode_part
from tq.errors import PayloadTooLarge, TqError
from tq.worker.context import Context

if TYPE_CHECKING:
    from tq.app.app import App
    from tq.app.serialization.codecs import Codec

BUFFER_BYTES_MAX: Final = limits.PUBSUB_SUBSCRIBER_BYTES_MAX
REQUEST_BYTES_MAX: Final = limits.MIB  # A single larger part is sent on its own.
THREAD_IDLE_S: Final = 10.0  # The publishing thread exits after this long without parts.

Message = tuple[str, str, bytes]
"""A publish/subscribe message: ``(queue, task ID, data)``."""


class PartPublisher:
    """Buffers and publishes the partial results of one app's tasks in this process."""

    def __init__(self, app: App) -> None:
        self._app = app
        self.begin_anew()
        register_for_fork(self)

    def begin_anew(self) -> None:
        """Initialize the state. This also runs in a forked child, which does not inherit the thread."""
        self._changed = threading.Condition()
        self._buffer: deque[Message] = deque()
        self._buffered_bytes = 0
        self._is_running = False
        self._streaming_attempts: set[tuple[bytes, int]] = set()

    def publish(self, context: Context, part: Any) -> None:
        """Serialize a part and queue it for sending. Raises ``InvalidRequest`` or ``PayloadTooLarge``."""
        content_type, encoded = context.codec.encode(part, Any)
        data = encode_part(Part(encoded, content_type))
        if len(data) > limits.PUBSUB_MESSAGE_BYTES_MAX:
            raise PayloadTooLarge(
                f"cannot stream a partial result of {len(data):,} bytes: the limit is {limits.PUBSUB_MESSAGE_BYTES_MAX:,} "
                "bytes. Split it into smaller parts."
            )
        if (simulated := _simulated_client(self._app)) is not None:
            simulated.hand_out(context.id_bytes, data)
            return
        self._streaming_attempts.add((context.id_bytes, context.fence))
        self._enqueue((context.queue, context.id, data))

    def end(self, context: Context) -> None:
        """Send the end marker after an attempt's function has returned or failed, if the attempt streamed anything."""
        if self._streaming_attempts and (attempt := (context.id_bytes, context.fence)) in self._streaming_attempts:
            self._streaming_attempts.discard(attempt)
            self._enqueue((context.queue, context.id, END))

    def _enqueue(self, message: Message) -> None:
        """Buffer a message, and start the thread if necessary. A full buffer drops everything except end markers."""
        with self._changed:
            size = _message_size(message)
            if self._buffered_bytes + size > BUFFER_BYTES_MAX and message[2] is not END:
                return
            self._buffered_bytes += size
            self._buffer.append(message)
            if self._is_running:
                self._changed.notify()
            else:
                self._is_running = True
                threading.Thread(target=self._run, name="tq-stream", daemon=True).start()

    def _run(self) -> None:
        while messages := self._take_batch():
            try:
                self._app.client.tell(messages)
            except TqError:
                pass  # Streaming is best effort, so these parts are lost.

    def _take_batch(self) -> list[Message]:
        """Wait for messages and return as many as fit into one request. An empty list tells the thread to exit."""
        with self._changed:
            if not self._buffer and not self._changed.wait_for(lambda: self._buffer, THREAD_IDLE_S):
                self._is_running = False
                return []
            messages: list[Message] = []
            size = 0
            while self._buffer and len(messages) < limits.PUBSUB_MESSAGES_MAX:
                size += _message_size(self._buffer[0])
                if messages and size > REQUEST_BYTES_MAX:
                    break
                messages.append(self._buffer.popleft())
                self._buffered_bytes -= _message_size(messages[-1])
            return messages


def _simulated_client(app: App) -> Any:
    """Return the app's client if it belongs to ``tq.testing``, otherwise None.

    That client stores all parts directly, because a background thread would make virtual time non-deterministic.
    """
    return app.client if app.has_stand_in and hasattr(app.client, "hand_out") else None


def _message_size(message: Message) -> int:
    """Return the number of bytes that a message counts against the buffer and request limits."""
    return limits.PUBSUB_MESSAGE_OVERHEAD_BYTES + len(message[2])


class Stream:
    """An iterable of a task's partial results, for ``for`` or ``async for``. It ends when the task finishes."""

    def __init__(self, app: App, id: bytes) -> None:
        self._app = app
        self._id = id

    def __iter__(self) -> Iterator[Any]:
        listener = _Subscriber(self._app, self._id)
        while not listener.is_finished:
            yield from run_effects(listener.fetch_parts())

    async def __aiter__(self) -> AsyncIterator[Any]:
        listener = _Subscriber(self._app, self._id)
        while not listener.is_finished:
            for part in await arun_effects(listener.fetch_parts()):
                yield part


class _Subscriber:
    """The state of one iteration over a task's partial results."""

    def __init__(self, app: App, id: bytes) -> None:
        self._app = app
        self._task_id = id
        self._codec: Codec | None = None
        self._page: StreamPage | None = None
        self._received = 0
        self.is_finished = False

    def fetch_parts(self) -> Effects[list[Any]]:
        """Fetch and deserialize the next parts. The list can be empty."""
        if self._codec is None:
            task = self._app.tasks.get((yield client_call(self._app, "get", self._task_id, parts=0)).type)
            self._codec = self._app.codec if task is None else task.definition.codec
        if _simulated_client(self._app) is not None:
            messages, self.is_finished = yield client_call(self._app, "handed_out", self._task_id, self._received)
            self._received += len(messages)
            parts = [decode_part(message) for message in messages]
        else:
            page = self._page = yield client_call(self._app, "streamed", self._task_id, self._page)
            parts, self.is_finished = page.parts, page.end is not None
        return [self._codec.decode(part.data, part.content_type, Any) for part in parts]
