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
from tq.app.effects import Request, Requests, arun, run
from tq.client.fork_safety import told_of_forks
from tq.client.operations.streams import END, Part, StreamPage, from_word, to_word
from tq.errors import PayloadTooLarge, TqError
from tq.worker.context import Context

if TYPE_CHECKING:
    from tq.app.app import App
    from tq.app.serialization.codecs import Codec

PENDING_BYTES: Final = limits.EAR_BYTES_MAX
MESSAGE_BYTES: Final = limits.MIB  # or one part
IDLE_S: Final = 10.0  # then the thread ends

Word = tuple[str, str, bytes]


class Teller:
    """Of one app, in one process."""

    def __init__(self, app: App) -> None:
        self._app = app
        self.begin_anew()
        told_of_forks(self)

    def begin_anew(self) -> None:
        """Also in the child of a fork, which has no thread yet."""
        self._changed = threading.Condition()
        self._words: deque[Word] = deque()
        self._size = 0
        self._is_running = False
        self._streaming: set[tuple[bytes, int]] = set()

    def tell(self, context: Context, part: Any) -> None:
        """Raises InvalidRequest, PayloadTooLarge."""
        content_type, encoded = context.codec.encode(part, Any)
        data = to_word(Part(encoded, content_type))
        if len(data) > limits.WORD_BYTES_MAX:
            raise PayloadTooLarge(
                f"cannot stream a partial result of {len(data):,} bytes: the limit is {limits.WORD_BYTES_MAX:,} "
                "bytes. Split it into smaller parts."
            )
        if (simulated := _simulated(self._app)) is not None:
            simulated.hand_out(context.id_bytes, data)
            return
        self._streaming.add((context.id_bytes, context.fence))
        self._put((context.queue, context.id, data))

    def end(self, context: Context) -> None:
        """Its function has returned, or failed."""
        if self._streaming and (run := (context.id_bytes, context.fence)) in self._streaming:
            self._streaming.discard(run)
            self._put((context.queue, context.id, END))

    def _put(self, word: Word) -> None:
        with self._changed:
            size = _size(word)
            if self._size + size > PENDING_BYTES and word[2] is not END:
                return
            self._size += size
            self._words.append(word)
            if self._is_running:
                self._changed.notify()
            else:
                self._is_running = True
                threading.Thread(target=self._run, name="tq-stream", daemon=True).start()

    def _run(self) -> None:
        while words := self._next():
            try:
                self._app.client.tell(words)
            except TqError:
                pass  # they are lost

    def _next(self) -> list[Word]:
        """As many as one message takes; none: the thread ends."""
        with self._changed:
            if not self._words and not self._changed.wait_for(lambda: self._words, IDLE_S):
                self._is_running = False
                return []
            words: list[Word] = []
            size = 0
            while self._words and len(words) < limits.WORDS_MAX:
                size += _size(self._words[0])
                if words and size > MESSAGE_BYTES:
                    break
                words.append(self._words.popleft())
                self._size -= _size(words[-1])
            return words


def _simulated(app: App) -> Any:
    """The client of ``tq.testing``, which keeps all parts: in virtual time a thread of its own would change what
    happens. Else None."""
    return app.client if app.has_stand_in and hasattr(app.client, "hand_out") else None


def _size(word: Word) -> int:
    return limits.WORD_OVERHEAD_BYTES + len(word[2])


class Stream:
    """An iterable of a task's partial results, for ``for`` or ``async for``. It ends when the task finishes."""

    def __init__(self, app: App, id: bytes) -> None:
        self._app = app
        self._id = id

    def __iter__(self) -> Iterator[Any]:
        listener = _Listener(self._app, self._id)
        while not listener.is_over:
            yield from run(self._app, listener.listen())

    async def __aiter__(self) -> AsyncIterator[Any]:
        listener = _Listener(self._app, self._id)
        while not listener.is_over:
            for part in await arun(self._app, listener.listen()):
                yield part


class _Listener:
    def __init__(self, app: App, id: bytes) -> None:
        self._app = app
        self._task = id
        self._codec: Codec | None = None
        self._page: StreamPage | None = None
        self._count = 0
        self.is_over = False

    def listen(self) -> Requests[list[Any]]:
        """The next parts; maybe none."""
        if self._codec is None:
            task = self._app.tasks.get((yield Request("get", self._task, parts=0)).type)
            self._codec = self._app.codec if task is None else task.definition.codec
        if _simulated(self._app) is not None:
            words, self.is_over = yield Request("handed_out", self._task, self._count)
            self._count += len(words)
            parts = [from_word(word) for word in words]
        else:
            page = self._page = yield Request("streamed", self._task, self._page)
            parts, self.is_over = page.parts, page.end is not None
        return [self._codec.decode(part.data, part.content_type, Any) for part in parts]
