"""Computes large responses in chunks, so that other clients are served in between.

A handler provides a generator that yields after about a millisecond of work. Its first chunks run immediately, and most
responses need no more. If one event triggers a thousand responses, however, most of them wait for a later turn. No
further chunks run for a client that has a large backlog of unread responses.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from tq import limits
from tq.broker.core.context import NodeContext
from tq.broker.core.deadlines import Deadline
from tq.broker.core.framing import READ_PAUSE_BYTES
from tq.broker.core.requester import Requester
from tq.errors import Backpressure, TqError
from tq.protocol.messages import Message
from tq.system import Clock

IMMEDIATE_CHUNKS: Final = 3
"""How many chunks of a new job run immediately."""
SHORT_REPLIES_PER_TURN: Final = 20
"""How many jobs can finish in one turn, if none of them needs a whole chunk."""
IMMEDIATE_BUDGET: Final = 10 * SHORT_REPLIES_PER_TURN
"""The budget for immediate work between two turns.

A short reply costs 1, and a chunk costs ``SHORT_REPLIES_PER_TURN``.
"""
REPLIES_MAX: Final = 64
"""The limit on unfinished responses, each of which holds its partial result in memory."""
REPLIES_PER_REQUESTER_MAX: Final = 16
"""The limit for one client, so that it cannot occupy every slot."""
BLOCKED_POLL_MS: Final = 50
"""How often to check whether clients have read their backlog, while all jobs are blocked."""
LARGE_BYTES: Final = limits.MIB
STALLED_READER_MS: Final = 5_000


class ChunkedReplies:
    """Runs jobs in round-robin order, one chunk per event loop turn. A *job* is a handler's generator."""

    def __init__(self, context: NodeContext) -> None:
        self._wake = context.wake
        self._deadlines = context.deadlines
        self._unread_replies = UnreadReplies(context.clock)
        # The timer for the next try, while every job waits for clients to read their output.
        self._poll_deadline: Deadline | None = None
        # New jobs start immediately until this count of their work reaches a limit. `run_once` resets it.
        self._immediate_work = 0
        # The unfinished jobs. Each is paired with its client, or with None if it continues after a disconnect.
        self._jobs: deque[tuple[Requester | None, Iterator[object]]] = deque()

    def reply(self, requester: Requester, rid: int, chunks: Iterator[object], *, skip_limit: bool = False) -> None:
        """Respond to a request with the generator ``chunks``, which sends the reply when it finishes.

        A long response is rejected if too many are in progress. ``skip_limit`` turns that check off, for a caller that
        has already accepted the request and limits the number of such requests itself.
        """
        is_queued = self._start(requester, _until_closed(requester, rid, chunks))
        if not is_queued or skip_limit:
            return
        requesters = [other for other, _chunks in self._jobs if other is not None]
        if len(requesters) > REPLIES_MAX or requesters.count(requester) > REPLIES_PER_REQUESTER_MAX:
            self._jobs.pop()  # Remove the job that was just queued.
            requester.send_error(
                rid,
                Backpressure("this node is already computing too many large responses. Try again later", retry_after=1),
            )

    def send(self, requester: Requester, rid: int, build: Callable[[], tuple[Message, int]]) -> None:
        """Respond with a message that may be large.

        ``build`` returns the message and its size in bytes. A small message is sent immediately, unless this event loop
        turn has used up its work budget or the client has too much unread output. In all other cases, a job sends the
        message later, and may call ``build`` again.
        """
        built = None
        if self._immediate_work < IMMEDIATE_BUDGET and not _is_backlogged(requester):
            try:
                built = build()
            except TqError as error:
                requester.send_error(rid, error)
                return
            message, size = built
            if size <= LARGE_BYTES:  # This is the common case.
                self._immediate_work += 1
                requester.send(message)
                return
        self.reply(requester, rid, self._send_when_possible(requester, build, built), skip_limit=True)

    def run_job(self, chunks: Iterator[object]) -> None:
        """Run a job to completion even if clients disconnect. The caller must limit the number of such jobs."""
        self._start(None, chunks)

    def run_once(self) -> None:
        """Run one chunk of the response that has waited longest, or finish several short responses.

        This is called once per iteration of the event loop. Responses for clients with too much unread output are
        skipped. If no response can make progress, a timer triggers the next try.
        """
        self._immediate_work = 0  # A new iteration has a new budget for responses that are sent without being queued.
        if self._poll_deadline is not None:
            self._poll_deadline.cancel()
            self._poll_deadline = None
        if not self._jobs:
            return
        advanced_count = 0
        for _ in range(len(self._jobs)):
            requester, chunks = self._jobs.popleft()
            if _is_backlogged(requester):
                self._jobs.append((requester, chunks))
                continue
            chunk = next(chunks, _FINISHED)
            has_more = chunk is not _FINISHED
            if has_more:
                self._jobs.append((requester, chunks))
            if chunk is _BLOCKED:  # The job is waiting for clients to read, and did no work.
                continue
            advanced_count += 1
            # An unfinished job has used a whole chunk of time, which is as much as one call may take.
            if has_more or advanced_count == SHORT_REPLIES_PER_TURN:
                self._wake()
                return
        if self._jobs:
            self._poll_deadline = self._deadlines.call_later(BLOCKED_POLL_MS, self._on_poll_deadline)

    def _on_poll_deadline(self) -> None:
        self._poll_deadline = None
        self._wake()

    def __len__(self) -> int:
        """Return the number of unfinished responses."""
        return len(self._jobs)

    def _send_when_possible(
        self, requester: Requester, build: Callable[[], tuple[Message, int]], built: tuple[Message, int] | None
    ) -> Iterator[object]:
        """Send a message. If it is large, first wait until clients have read enough of the earlier large responses.

        ``build`` returns the message and its size in bytes. ``built`` is its earlier result, if there is one.
        """
        built = built or build()
        if built[1] > LARGE_BYTES and not self._unread_replies.has_capacity():
            built = None  # Discard it, or every waiting job would hold a large message.
            while not self._unread_replies.has_capacity():
                yield _BLOCKED
            built = build()
        message, size = built
        # This generator stays alive while it yields below, so it must not keep a reference to a large message.
        del built
        requester.send(message)
        del message
        if size > LARGE_BYTES:
            self._unread_replies.add(requester)
            yield from range(size // LARGE_BYTES)  # Yield once per MiB, to account for the time that it took.

    def _start(self, requester: Requester | None, chunks: Iterator[object]) -> bool:
        """Run a new job's first chunks if the budget allows. If it is then unfinished, queue it and return True.

        The budget covers one turn. A job that finishes costs 1 unit, and each full chunk ``SHORT_REPLIES_PER_TURN``.
        """
        if self._immediate_work < IMMEDIATE_BUDGET and not _is_backlogged(requester):
            for _ in range(IMMEDIATE_CHUNKS):
                has_more = _advance(chunks)
                if not has_more:
                    self._immediate_work += 1
                    return False
                self._immediate_work += SHORT_REPLIES_PER_TURN
        self._jobs.append((requester, chunks))
        self._wake()
        return True


class UnreadReplies:
    """Limits the total size of large responses that clients have not read yet.

    At the limit, further large responses wait, and clients that have stopped reading are disconnected.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # (unread bytes, monotonic time when that number last changed)
        self._readers: dict[Requester, tuple[int, int]] = {}

    def add(self, requester: Requester) -> None:
        """Start tracking a client that was sent a large response."""
        self._readers[requester] = requester.unsent_bytes, self._clock.monotonic_ms()

    def has_capacity(self) -> bool:
        """Return whether clients have read enough of the earlier large responses for another one to be sent.

        This also records each client's reading progress. If too much is unread, clients that have made no progress for
        ``STALLED_READER_MS`` are disconnected, which frees capacity for a later call.
        """
        total, now_ms = 0, self._clock.monotonic_ms()
        for requester, (unread_bytes, _since_ms) in list(self._readers.items()):
            total += requester.unsent_bytes
            # A client with little unread output no longer needs to be tracked. For any other client, a changed amount
            # counts as progress.
            if requester.unsent_bytes <= LARGE_BYTES:
                del self._readers[requester]
            elif requester.unsent_bytes != unread_bytes:
                self._readers[requester] = requester.unsent_bytes, now_ms
        if total < limits.UNREAD_BYTES_MAX:
            return True
        for requester, (_unread_bytes, since_ms) in list(self._readers.items()):
            if now_ms - since_ms >= STALLED_READER_MS:
                requester.close_with_error(
                    Backpressure(
                        "the broker closed this connection because the client stopped reading a large response while "
                        "other clients were waiting",
                        retry_after=1,
                    )
                )
        return False


def _is_backlogged(requester: Requester | None) -> bool:
    return requester is not None and requester.unsent_bytes > READ_PAUSE_BYTES


def _advance(chunks: Iterator[object]) -> bool:
    """Run one chunk, and return whether the job has more."""
    return next(chunks, _FINISHED) is not _FINISHED


_FINISHED = sentinel("_FINISHED")
_BLOCKED = sentinel("_BLOCKED")


def _until_closed(requester: Requester, rid: int, chunks: Iterator[object]) -> Iterator[object]:
    """Run ``chunks`` until the client disconnects. If the job raises a TqError, send that as the response."""
    try:
        for chunk in chunks:
            yield chunk
            if requester.is_closed:
                return
    except TqError as error:
        requester.send_error(rid, error)
