"""Retains the partial results of tasks in the leader's memory, so that a listener can resume from an offset.

Parts arrive as published messages (see ``pubsub.py``) whose topic and key are a task's queue and ID. They never enter
the Raft log, so a leader change loses them. A stream's offsets start at the time of its first part, in microseconds.
An offset from an earlier leader or from an evicted stream is therefore recognized and reported as a gap.
"""

import uuid
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import attrs

from tq import limits
from tq.broker.core.chunked_replies import ChunkedReplies
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.pubsub import CHUNK_BYTES, SUBSCRIBER_COST
from tq.errors import Backpressure
from tq.model.streams import SOURCE_KEY_SUFFIX, Source, StreamBuffer
from tq.protocol import messages as m
from tq.system import Clock

StreamKey = tuple[str, bytes]
"""A task's queue and ID. Requests are authorized by the queue."""
UUID_CHARS = 36


@attrs.define(eq=False)
class _Read:
    """A request that is waiting for an entry."""

    requester: Requester
    message: m.ReadStream
    deadline: Deadline | None = None


class TaskStreams:
    """The leader's in-memory buffers of the partial results that tasks stream, and the requests that wait for them."""

    def __init__(
        self,
        clock: Clock,
        deadlines: Deadlines,
        chunked_replies: ChunkedReplies,
        queues_of: Callable[[bytes], Sequence[str] | None],
    ) -> None:
        self._clock = clock
        self._deadlines = deadlines
        self._chunked_replies = chunked_replies
        # Returns the queues of the task or group with an ID, or None if it does not exist.
        self._queues_of = queues_of
        self._buffers: OrderedDict[StreamKey, StreamBuffer] = OrderedDict()  # The most recently written is last.
        self._written_ms: dict[StreamKey, int] = {}
        self._size = 0  # The total size of all buffers in bytes.
        self._highest_offset = 0  # The highest offset given out. A new buffer starts above it.
        self._expiry: Deadline | None = None  # The timer that drops idle buffers.
        # The requests that are waiting for each task's next result.
        self._reads: dict[StreamKey, dict[_Read, None]] = {}
        self._read_count = 0  # The total number of those requests.

    def retain(self, message: m.Publish) -> None:
        """Buffer the messages that are partial results of tasks, and respond to the clients that wait for them.

        A key that ends in ``SOURCE_KEY_SUFFIX`` marks a metadata message, whose ``Source`` identifies the producer of
        that task's following messages.
        """
        sources: dict[tuple[str, str], Source | None] = {}
        tasks_by_message_key: dict[tuple[str, str], StreamKey | None] = {}
        for topic, message_key, data in message.messages:
            if message_key.endswith(SOURCE_KEY_SUFFIX):
                sources[topic, message_key.removesuffix(SOURCE_KEY_SUFFIX)] = Source.decode(data)
                continue
            if (topic, message_key) not in tasks_by_message_key:
                tasks_by_message_key[topic, message_key] = self._find_task(topic, message_key)
            if (stream_key := tasks_by_message_key[topic, message_key]) is not None:
                self._append(stream_key, data, sources.get((topic, message_key)))
        reads = [
            read
            for stream_key in tasks_by_message_key.values()
            if stream_key is not None
            for read in self._reads.get(stream_key, ())
        ]
        if reads:
            self._chunked_replies.run_job(self._wake(reads))

    @handles(m.ReadStream)
    def read(self, requester: Requester, message: m.ReadStream) -> None:
        """Send a task's partial results after the offset ``message.after``.

        If the client already has the newest result, the request waits up to ``wait_ms`` for another. Raises
        Backpressure if too many requests are waiting.
        """
        key = (message.queue, message.id)
        buffer = self._buffers.get(key)
        # Wait only if the client's offset is exactly the newest one. Any other offset means new results or a gap.
        if not message.wait_ms or message.after != (0 if buffer is None else buffer.last):
            self._send(requester, message)
            return
        if self._read_count >= limits.PUBSUB_SUBSCRIBERS_MAX:
            raise Backpressure(
                f"this node has reached its limit of {limits.PUBSUB_SUBSCRIBERS_MAX:,} stream listeners. "
                "Try again later",
                retry_after=1,
            )
        read = _Read(requester, message)
        self._reads.setdefault(key, {})[read] = None
        self._read_count += 1
        requester.on_close[read] = partial(self._remove_read, read)

        def on_timeout() -> None:
            self._finish(read)

        read.deadline = self._deadlines.call_later(message.wait_ms, on_timeout)

    def clear(self) -> None:
        """Respond to all waiting requests and drop all streams, when this node stops or loses leadership."""
        for read in [read for reads in self._reads.values() for read in reads]:
            self._finish(read)
        while self._buffers:
            self._drop_oldest()

    # ---- Writing --------------------------------------------------------------------------------------

    def _find_task(self, topic: str, message_key: str) -> StreamKey | None:
        """Return ``(queue, task ID)`` if a published message is a task's partial result, or else None.

        That is the case if the message's key is the ID of an existing task, and its topic is that task's queue.
        """
        try:
            id = uuid.UUID(message_key).bytes if len(message_key) == UUID_CHARS else None
        except ValueError:
            return None
        return (topic, id) if id is not None and topic in (self._queues_of(id) or ()) else None

    def _append(self, key: StreamKey, data: bytes, source: Source | None) -> None:
        """Add a partial result to a task's buffer, and evict the oldest data if a size limit is exceeded."""
        # The buffer is removed and inserted again, which keeps the buffers in the order of their last writes.
        buffer = self._buffers.pop(key, None)
        if buffer is None:
            # A listener may still have an offset from an evicted buffer or an earlier leader. New offsets start at the
            # current time in microseconds, above all earlier ones, so that such a listener learns that it missed
            # results.
            buffer = StreamBuffer(max(self._clock.wall_ms() * 1000, self._highest_offset + 1))
        else:
            self._size -= buffer.size
        buffer.append(data, source)
        buffer.trim(limits.STREAM_BYTES_MAX)
        self._buffers[key], self._written_ms[key] = buffer, self._clock.monotonic_ms()
        self._size += buffer.size
        self._highest_offset = max(self._highest_offset, buffer.last)
        while self._size > limits.STREAMS_TOTAL_BYTES_MAX:
            self._drop_oldest()
        if self._expiry is None:
            # No timer for dropping idle buffers is running yet, so start it.
            self._expire()

    def _drop_oldest(self) -> None:
        key, buffer = self._buffers.popitem(last=False)
        self._size -= buffer.size
        del self._written_ms[key]

    def _expire(self) -> None:
        """Drop the streams that have been idle for too long, and schedule the next check."""
        self._expiry = None
        while self._buffers:
            # The buffers are ordered by their last write, so the first one expires first.
            left_ms = self._written_ms[next(iter(self._buffers))] + limits.STREAM_KEEP_MS - self._clock.monotonic_ms()
            if left_ms > 0:
                self._expiry = self._deadlines.call_later(left_ms, self._expire)
                return
            self._drop_oldest()

    # ---- Reading --------------------------------------------------------------------------------------

    def _wake(self, reads: list[_Read]) -> Iterator[None]:
        """Respond to the requests that were waiting for a task's next partial result.

        There may be thousands of them, so this generator yields regularly to let other work run.
        """
        cost = 0
        for read in reads:
            sent_bytes = self._finish(read)
            cost += SUBSCRIBER_COST + sent_bytes  # The fixed cost of a response is expressed in bytes too.
            if cost > CHUNK_BYTES:
                cost = 0
                yield

    def _finish(self, read: _Read) -> int:
        """Respond to a request if it is still waiting, and return the bytes sent."""
        if not self._remove_read(read):
            return 0
        read.requester.on_close.pop(read, None)
        return self._send(read.requester, read.message)

    def _remove_read(self, read: _Read) -> bool:
        """Unregister a waiting request and cancel its timeout. Return False if it was no longer waiting."""
        key = (read.message.queue, read.message.id)
        if read not in self._reads.get(key, ()):
            return False
        del self._reads[key][read]
        if not self._reads[key]:
            del self._reads[key]
        self._read_count -= 1
        if read.deadline is not None:
            read.deadline.cancel()
        return True

    def _send(self, requester: Requester, message: m.ReadStream) -> int:
        """Reply with a task's buffered partial results after the requested offset, and return their size in bytes.

        The reply also reports whether results were lost (a gap) and whether more are buffered.
        """
        buffer = self._buffers.get((message.queue, message.id))
        if buffer is None:
            # A client that has an offset has seen a buffer that no longer exists, so report a gap.
            # The reply's fields are the request ID, the last offset, "has a gap", "has more" and the entries.
            requester.send(m.ReadStreamReply(message.rid, 0, bool(message.after), False, []))
            return 0
        entries, last, has_gap = buffer.read(buffer.last if message.after is None else message.after)
        rows = [[int(entry.kind), entry.step_id, entry.message] for entry in entries]
        requester.send(m.ReadStreamReply(message.rid, last, has_gap, last < buffer.last, rows))
        return sum(entry.size for entry in entries)
