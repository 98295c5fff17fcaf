"""Streaming of a running task's partial results to its current subscribers.

Parts are publish/subscribe messages (``tq/broker/replica/pubsub.py``) addressed by the task's queue and ID, and are not
stored. ``END`` follows the last part of each run, so that subscribers do not have to poll the task's state constantly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import attrs

from tq.client.effects import Operation
from tq.client.ids import TaskId, to_bytes
from tq.errors import InvalidRequest, WaitTimeout

if TYPE_CHECKING:
    from tq.client.operations.tasks import Operations

POLL_WAIT_S: Final = 2.0  # then it looks whether the task has ended without a word
FINISH_WAIT_S: Final = 1.0  # from the end of a run to that of its task
END: Final = b""  # else a word is the content type of a part, a line feed, and its bytes


@attrs.frozen
class Part:
    """One partial result that a task sent with ``current().stream``.

    Attributes:
        data: The value, serialized by the task's codec.
        content_type: The media type of ``data``.
    """

    data: bytes
    content_type: str


@attrs.frozen
class Ear:
    """The state of a stream subscription.

    Attributes:
        last: The sequence number of the last message received.
        ends_within: Seconds to wait for the task to finish when it appears to be finishing, otherwise None.
    """

    id: bytes
    topic: tuple[str, str]
    last: int = 0
    ends_within: float | None = None


@attrs.frozen
class StreamPage:
    """The partial results that a task has sent since the previous page, as returned by ``Client.streamed``.

    Attributes:
        parts: The new parts. The list can be empty.
        end: The task's final state, or None if more parts may follow.
        ear: The internal subscription state, which the next call uses to continue.
    """

    parts: list[Part]
    end: str | None
    ear: Ear = attrs.field(repr=False)


def encode_part(part: Part) -> bytes:
    return part.content_type.encode() + b"\n" + part.data


def decode_part(word: bytes) -> Part:
    content_type, _, data = word.partition(b"\n")
    return Part(data, content_type.decode(errors="replace"))


def next_page(verbs: Operations, id: TaskId, after: StreamPage | None, timeout: float | None) -> Operation[StreamPage]:
    """Implement ``Verbs.streamed``."""
    raw, end = to_bytes("id", id), None
    if after is None:
        task = yield from verbs.get(raw, parts=0, timeout=timeout)  # who may not see it may not listen
        ear = Ear(verbs.random.bytes(len(raw)), (task.queue, task.id))
        if task.ended:
            return StreamPage([], task.state, ear)
    elif isinstance(after, StreamPage):
        ear = after.ear
    else:
        raise InvalidRequest.of("after", after, "must be the page that the previous call returned")
    if ear.ends_within is not None:
        try:
            end = (yield from verbs.wait(raw, ear.ends_within)).state
        except WaitTimeout:
            pass  # it runs again, or later
    wait = POLL_WAIT_S if after is not None and end is None else 0
    heard = yield from verbs.hear(ear.id, [ear.topic], ear.last, wait, timeout=timeout)
    if end is not None:
        yield from verbs.hear(ear.id, [], heard.last, timeout=timeout)
    words = [word for _queue, _id, word in heard.words]
    ends_within = 0 if not words else FINISH_WAIT_S if words[-1] == END else None
    ear = attrs.evolve(ear, last=heard.last, ends_within=ends_within)
    return StreamPage([decode_part(word) for word in words if word != END], end, ear)
