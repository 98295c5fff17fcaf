"""What a task says while it runs, for who listens at the moment: ``current().stream(part)``, ``handle.stream()``.

A thread of its own tells the parts (``tq/client/operations/streams.py``), so no handler waits: what is more than
PENDING_BYTES is dropped.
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
REQUEST_BYTES_MAX: Final = limits.MIB  # or one part
THREAD_IDLE_S: Final = 10.0  # then the thread ends

Message = tuple[str, str, bytes]


class PartPublisher:
    """Of one app, in one process."""

    def __init__(self, app: App) -> None:
        self._app = app
        self.begin_anew()
        register_for_fork(self)

    def begin_anew(self) -> None:
        """Also in the child of a fork, which has no thread yet."""
        self._changed = threading.Condition()
        self._buffer: deque[Message] = deque()
        self._buffered_bytes = 0
        self._is_running = False
        self._streaming_attempts: set[tuple[bytes, int]] = set()

    def publish(self, context: Context, part: Any) -> None:
        """Raises InvalidRequest, PayloadTooLarge."""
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
        """Its function has returned, or failed."""
        if self._streaming_attempts and (run := (context.id_bytes, context.fence)) in self._streaming_attempts:
            self._streaming_attempts.discard(run)
            self._enqueue((context.queue, context.id, END))

    def _enqueue(self, word: Message) -> None:
        with self._changed:
            size = _message_size(word)
            if self._buffered_bytes + size > BUFFER_BYTES_MAX and word[2] is not END:
                return
            self._buffered_bytes += size
            self._buffer.append(word)
            if self._is_running:
                self._changed.notify()
            else:
                self._is_running = True
                threading.Thread(target=self._run, name="tq-stream", daemon=True).start()

    def _run(self) -> None:
        while words := self._take_batch():
            try:
                self._app.client.tell(words)
            except TqError:
                pass  # they are lost

    def _take_batch(self) -> list[Message]:
        """As many as one message takes; none: the thread ends."""
        with self._changed:
            if not self._buffer and not self._changed.wait_for(lambda: self._buffer, THREAD_IDLE_S):
                self._is_running = False
                return []
            words: list[Message] = []
            size = 0
            while self._buffer and len(words) < limits.PUBSUB_MESSAGES_MAX:
                size += _message_size(self._buffer[0])
                if words and size > REQUEST_BYTES_MAX:
                    break
                words.append(self._buffer.popleft())
                self._buffered_bytes -= _message_size(words[-1])
            return words


def _simulated_client(app: App) -> Any:
    """The client of ``tq.testing``, which keeps all parts: in virtual time a thread of its own would change what
    happens. Else None."""
    return app.client if app.has_stand_in and hasattr(app.client, "hand_out") else None


def _message_size(word: Message) -> int:
    return limits.PUBSUB_MESSAGE_OVERHEAD_BYTES + len(word[2])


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
    def __init__(self, app: App, id: bytes) -> None:
        self._app = app
        self._task_id = id
        self._codec: Codec | None = None
        self._page: StreamPage | None = None
        self._received = 0
        self.is_finished = False

    def fetch_parts(self) -> Effects[list[Any]]:
        """The next parts; maybe none."""
        if self._codec is None:
            task = self._app.tasks.get((yield client_call(self._app, "get", self._task_id, parts=0)).type)
            self._codec = self._app.codec if task is None else task.definition.codec
        if _simulated_client(self._app) is not None:
            words, self.is_finished = yield client_call(self._app, "handed_out", self._task_id, self._received)
            self._received += len(words)
            parts = [decode_part(word) for word in words]
        else:
            page = self._page = yield client_call(self._app, "streamed", self._task_id, self._page)
            parts, self.is_finished = page.parts, page.end is not None
        return [self._codec.decode(part.data, part.content_type, Any) for part in parts]
