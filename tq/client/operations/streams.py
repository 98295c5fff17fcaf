"""Reading a task's stream of partial results.

Parts are publish/subscribe messages addressed by the task's queue and ID, which the leader retains for a while (see
``tq/broker/replica/task_streams.py``). With a broker before 0.4.0, a listener subscribes to those messages instead.
``END`` follows the last part of each run, so that listeners do not have to poll the task's state constantly.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, Literal

import attrs

from tq.client.effects import Operation, SendRequest, expect_reply
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.validation import check_integer
from tq.errors import InvalidRequest, Unsupported, WaitTimeout
from tq.model.stream_buffer import EntryKind
from tq.protocol import messages as m

if TYPE_CHECKING:
    from tq.client.operations.tasks import Operations

POLL_WAIT_S: Final = 2.0  # After this long without parts, check whether the task has finished.
FINISH_WAIT_S: Final = 1.0  # How long a task may take to reach its final state after `END`.
LATE_PARTS_WAIT_S: Final = 0.5  # Parts are sent in the background, so they can arrive after the task has finished.
OFFSET_MAX: Final = 2**53
END: Final = b""  # Any other message is a part's content type, a line feed and its data.


@attrs.frozen
class Part:
    """One partial result that a task sent with ``current().stream``, or a marker between partial results.

    Attributes:
        data: The value, serialized by the task's codec.
        content_type: The media type of ``data``.
        offset: The position in the stream, from which a listener can resume. It is None for a gap, and if the broker
            is older than 0.4.0.
        step_id: The ID of the step that this part or marker belongs to. None if it belongs to the task function itself,
            outside any step.
        kind: ``part`` for a partial result. The other kinds are markers without data. ``restart`` means that the step
            has started again, so you should discard the earlier parts with this ``step_id``. ``gap`` means that parts
            may have been lost.
    """

    data: bytes
    content_type: str
    offset: int | None = attrs.field(default=None, eq=False)
    step_id: str | None = attrs.field(default=None, eq=False)
    kind: Literal["part", "restart", "gap"] = "part"


GAP: Final = Part(b"", "", kind="gap")


@attrs.frozen
class Ear:
    """The state of a stream subscription.

    Attributes:
        last: The sequence number of the last message received, with a broker before 0.4.0.
        ends_within: Seconds to wait for the task to finish when it appears to be finishing, otherwise None.
        offset: The offset of the last entry received, or None to start at the end of the stream.
        is_resumed: Whether the listener started from an offset.
        is_closed: Whether the last entry received ends a run.
    """

    id: bytes
    topic: tuple[str, str]
    last: int = 0
    ends_within: float | None = None
    offset: int | None = None
    is_resumed: bool = False
    is_closed: bool = False


@attrs.frozen
class StreamPage:
    """The partial results that a task has sent since the previous page, as returned by ``Client.streamed``.

    Attributes:
        parts: The new parts. The list can be empty.
        end: The task's final state, or None if more parts may follow.
        ear: The internal subscription state, which the next call uses to continue.
        entries: The new parts together with the restart and gap markers, in order.
    """

    parts: list[Part]
    end: str | None
    ear: Ear = attrs.field(repr=False)
    entries: list[Part] = attrs.field(default=attrs.Factory(lambda page: page.parts, takes_self=True), repr=False)


def encode_part(part: Part) -> bytes:
    """Encode a part as the data of a publish/subscribe message."""
    return part.content_type.encode() + b"\n" + part.data


def decode_part(message: bytes) -> Part:
    """Decode a partial result from a message that consists of its content type, a line feed and its data."""
    content_type, _, data = message.partition(b"\n")
    return Part(data, content_type.decode(errors="replace"))


def decode_entries(rows: Iterable[Any], first_offset: int) -> list[Part]:
    """Convert consecutive stream entries to parts and restart markers. Entries of other kinds are left out."""
    parts = []
    for offset, (kind, raw_step_id, message) in enumerate(rows, first_offset):
        step_id = None if raw_step_id is None else to_text(raw_step_id)
        if kind == EntryKind.PART:
            parts.append(attrs.evolve(decode_part(message), offset=offset, step_id=step_id))
        elif kind == EntryKind.RESTART:
            parts.append(Part(b"", "", offset, step_id, "restart"))
    return parts


def check_offset(after: int) -> int:
    """Return an offset that a caller passed. Raises ``InvalidRequest``."""
    return check_integer("after", after, 0, OFFSET_MAX)


def next_page(
    operations: Operations, id: TaskId, after: StreamPage | int | None, timeout: float | None
) -> Operation[StreamPage]:
    """Wait for a task's next partial results, and check whether it has finished. This implements ``Client.streamed``.

    ``after`` is the previous page, an offset to resume from, or None to receive only future parts.
    """
    raw, final_state, wait = to_bytes("id", id), None, 0.0
    if isinstance(after, StreamPage):
        listener, wait = after.ear, POLL_WAIT_S
    elif after is None or isinstance(after, int):
        offset = None if after is None else check_offset(after)
        # This also checks that the caller may see the task.
        task = yield from operations.get(raw, parts=0, timeout=timeout)
        topic = (task.queue, task.id)
        listener = Ear(operations.random.bytes(len(raw)), topic, offset=offset, is_resumed=offset is not None)
        if task.ended and offset is None:
            return StreamPage([], task.state, listener)
        final_state = task.state if task.ended else None
    else:
        raise InvalidRequest.of("after", after, "must be an offset, or the page that the previous call returned")
    # The previous page suggested that the task may be finishing, so wait for its final state.
    if listener.ends_within is not None:
        try:
            final_state = (yield from operations.wait(raw, listener.ends_within)).state
        except WaitTimeout:
            pass  # The task will run again.
    # Parts can arrive after the task has finished. A resumed listener waits briefly for the end marker.
    if final_state is not None:
        wait = LATE_PARTS_WAIT_S if listener.is_resumed and not listener.is_closed else 0
    try:
        return (yield from _read_retained(operations, listener, final_state, wait, timeout))
    except Unsupported:
        # Brokers before 0.4.0 retain no parts, so use publish/subscribe. Resuming then starts with a gap.
        if listener.is_resumed and not isinstance(after, StreamPage):
            page = yield from _read_published(operations, listener, final_state, 0, timeout)
            return attrs.evolve(page, entries=[GAP, *page.entries])
        return (yield from _read_published(operations, listener, final_state, wait, timeout))


def _read_retained(
    operations: Operations, listener: Ear, final_state: str | None, wait: float, timeout: float | None
) -> Operation[StreamPage]:
    """Read the partial results that the leader has retained after the listener's offset, waiting up to ``wait``
    seconds.

    ``final_state`` is the task's state if it is known to have finished. The page reports it only when no more entries
    can follow. ``ends_within`` sets how long the next call waits for the task to finish: 0 only checks its state,
    ``FINISH_WAIT_S`` follows the end marker of a run, and None skips the check while parts are arriving.
    """
    queue, id = listener.topic[0], to_bytes("id", listener.topic[1])
    reply = expect_reply(
        (
            yield SendRequest(
                lambda rid: m.ReadStream(rid, queue, id, listener.offset, round(wait * 1000)),
                operations.deadline_ms(timeout) + round(wait * 1000),
            )
        ),
        m.ReadStreamReply,
    )
    rows = reply.entries
    is_closed = rows[-1][0] == EntryKind.END if rows else listener.is_closed
    is_idle = not rows or final_state is not None
    may_continue = reply.has_more or (listener.is_resumed and bool(rows) and not is_closed)
    ends_within = 0 if is_idle else FINISH_WAIT_S if is_closed and not reply.has_more else None
    entries = decode_entries(rows, reply.last - len(rows) + 1)
    return StreamPage(
        [entry for entry in entries if entry.kind == "part"],
        None if may_continue else final_state,
        attrs.evolve(listener, offset=reply.last, ends_within=ends_within, is_closed=is_closed),
        [GAP, *entries] if reply.has_gap else entries,
    )


def _read_published(
    operations: Operations, listener: Ear, final_state: str | None, wait: float, timeout: float | None
) -> Operation[StreamPage]:
    """Read a task's partial results by publish/subscribe, for brokers before 0.4.0, which do not retain them.

    If the task has finished (``final_state``), the subscription is ended. ``ends_within`` sets how long the next call
    waits for the task to finish: 0 only checks its state, ``FINISH_WAIT_S`` follows the end marker of a run, and None
    skips the check while parts are arriving.
    """
    response = yield from operations.hear(listener.id, [listener.topic], listener.last, wait, timeout=timeout)
    if final_state is not None:
        yield from operations.hear(listener.id, [], response.last, timeout=timeout)
    messages = [message for _queue, _id, message in response.words]
    ends_within = 0 if not messages else FINISH_WAIT_S if messages[-1] == END else None
    listener = attrs.evolve(listener, last=response.last, ends_within=ends_within)
    return StreamPage([decode_part(message) for message in messages if message != END], final_state, listener)
