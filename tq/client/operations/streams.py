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

POLL_WAIT_S: Final = 2.0  # After this long without parts, check whether the task has finished.
FINISH_WAIT_S: Final = 1.0  # How long a task may take to reach its final state after `END`.
END: Final = b""  # Any other message is a part's content type, a line feed and its data.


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
    """Encode a part as the data of a publish/subscribe message."""
    return part.content_type.encode() + b"\n" + part.data


def decode_part(message: bytes) -> Part:
    content_type, _, data = message.partition(b"\n")
    return Part(data, content_type.decode(errors="replace"))


def next_page(
    operations: Operations, id: TaskId, after: StreamPage | None, timeout: float | None
) -> Operation[StreamPage]:
    """Wait for a task's next partial results, and check whether it has finished.

    This implements ``Client.streamed``.
    """
    raw, final_state = to_bytes("id", id), None
    if after is None:
        # This also checks that the caller may see the task.
        task = yield from operations.get(raw, parts=0, timeout=timeout)
        subscriber = Ear(operations.random.bytes(len(raw)), (task.queue, task.id))
        if task.ended:
            return StreamPage([], task.state, subscriber)
    elif isinstance(after, StreamPage):
        subscriber = after.ear
    else:
        raise InvalidRequest.of("after", after, "must be the page that the previous call returned")
    if subscriber.ends_within is not None:
        try:
            final_state = (yield from operations.wait(raw, subscriber.ends_within)).state
        except WaitTimeout:
            pass  # The task will run again.
    wait = POLL_WAIT_S if after is not None and final_state is None else 0
    response = yield from operations.hear(subscriber.id, [subscriber.topic], subscriber.last, wait, timeout=timeout)
    if final_state is not None:
        yield from operations.hear(subscriber.id, [], response.last, timeout=timeout)
    messages = [message for _queue, _id, message in response.words]
    ends_within = 0 if not messages else FINISH_WAIT_S if messages[-1] == END else None
    subscriber = attrs.evolve(subscriber, last=response.last, ends_within=ends_within)
    return StreamPage([decode_part(message) for message in messages if message != END], final_state, subscriber)
