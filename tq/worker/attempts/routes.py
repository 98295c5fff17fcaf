"""How each kind of a handler's request is batched, ordered and retransmitted. ``side_channel.py`` applies this table.

Every write carries the attempt's fencing token and a number, so the broker can receive it twice.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

import attrs

from tq import limits
from tq.attempt.requests import (
    Acquire,
    Acquired,
    AppendSteps,
    Callback,
    Checkpoint,
    FetchPage,
    ReadLog,
    Settle,
    Settled,
    WriteLog,
)
from tq.attempt.state import AttemptState
from tq.attempt.value_outbox import too_many_values
from tq.errors import StaleFence
from tq.model.enums import ReportOutcome
from tq.model.named_limits import AcquireOutcome, Settlement, uses_to_wire
from tq.model.reports import Rejection, ReportStatus
from tq.model.task_log import LOG_VALUE
from tq.model.value_record import ValueWrite
from tq.protocol import messages as m
from tq.worker.session.retransmit import IN_FLIGHT_MAX

STEP_BATCH_TASKS: Final = 25
"""The maximum number of tasks whose step records share a message, and therefore resume on the same response.

With several smaller batches, the broker stores one while the tasks of another are running. A single batch would make
the worker and the broker wait for each other.
"""
BATCH_ITEMS: Final = 100  # For values, logs and settlements.
LIMIT_ITEM_BYTES: Final = 4 * limits.KIB  # More than any request about limits needs.
ACQUISITIONS_MAX: Final = 256  # The broker holds each for a while, and limits a connection's open requests.
LOGS_IN_FLIGHT_MAX: Final = 128  # This far exceeds the limit for outcomes, which must not overtake the last writes.


@attrs.define(eq=False)
class Pending:
    """A request that the broker has not responded to. ``StepWrite`` extends this interface."""

    context: AttemptState
    request: Any
    done: Callback


class Header(NamedTuple):
    """The fields that messages share. A read at ``grant_index`` sees all writes of the earlier attempts."""

    rid: int
    session: bytes
    grant_index: int


@attrs.frozen(eq=False)
class Route:
    """The rules for one kind of request.

    Attributes:
        build: Returns the message for a batch.
        unpack: Returns the result for each item of a batch, given the broker's reply.
        size_of: Estimates an item's bytes.
        count_max: The maximum number of items in a message.
        in_flight_max: The maximum number of unanswered messages.
        if_lost: Returns the result for a request that is not sent, because its attempt has lost its lease.
        precedes_outcomes: Whether no handler waits for the response, although an outcome would make the request stale.
            The broker applies a connection's requests in order, so it suffices to send such a request first.
        delays_reconnect: Whether the worker awaits the response before it leaves a broker voluntarily.
        is_optional: Whether a rejection only causes a warning. Other requests are repeated until the broker responds.
    """

    build: Callable[[Header, list[Any]], m.Message]
    unpack: Callable[[Any, list[Any]], Iterable[object]]
    size_of: Callable[[Any], int]
    count_max: int = 1
    in_flight_max: int = IN_FLIGHT_MAX
    if_lost: Callable[[AttemptState], object] = lambda _context: None
    precedes_outcomes: bool = False
    delays_reconnect: bool = False
    is_optional: bool = False


def stale_error(subject: str, context: AttemptState, reason: str = "the attempt lost its lease") -> StaleFence:
    return StaleFence(
        f"cannot {subject} of task {context.id}: {reason} (fencing token {context.fence} is stale)",
        detail={"id": context.id, "fence": context.fence},
    )


def _is_rejected(status: ReportStatus, reason: ReportOutcome) -> bool:
    return type(status) is list and Rejection.decode(status).reason == reason


def _rows(batch: Sequence[Pending]) -> list[list[Any]]:
    return [[each.context.id_bytes, each.context.fence, *each.request] for each in batch]


def _build_values(header: Header, batch: list[Pending]) -> m.Message:
    return m.Checkpoint(header.rid, header.session, [], _rows(batch))


def _unpack_values(reply: m.CheckpointReply, batch: list[Pending]) -> list[object]:
    """A stale lease needs no error, because it ends the attempt."""
    return [
        too_many_values(each.request.name, each.context.log_capture)
        if _is_rejected(status, ReportOutcome.TOO_MANY_VALUES)
        else None
        for each, status in zip(batch, reply.items, strict=False)
    ]


def _value_bytes(pending: Pending) -> int:
    return len(pending.request.data) + limits.KIB


def _unpack_checkpoints(reply: m.CheckpointReply, batch: list[Pending]) -> list[object]:
    reason = "the attempt no longer holds the task's lease"
    return [
        stale_error("save the checkpoint", each.context, reason) if type(status) is list else None
        for each, status in zip(batch, reply.items, strict=False)
    ]


def _build_steps(header: Header, writes: list[Any]) -> m.Message:
    items = [
        [write.context.id_bytes, write.context.fence, number, *row]
        for write in writes
        for number, row in enumerate(write.seal(), write.number)
    ]
    return m.AppendSteps(header.rid, header.session, items)


def _unpack_steps(reply: m.AppendStepsReply, writes: list[Any]) -> list[object]:
    results: list[object] = []
    start = 0
    for write in writes:
        end = start + len(write.rows)
        results.append((reply.time_ms, reply.items[start:end]))
        start = end
    return results


def _step_bytes(write: Any) -> int:
    return sum([len(row) + len(undo or b"") for row, undo, _has_progressed in write.rows])


def _build_page_request(header: Header, batch: list[Pending]) -> m.Message:
    context, (cursor, is_step_log) = batch[0].context, batch[0].request
    if is_step_log:
        return m.GetSteps(header.rid, context.id_bytes, cursor, header.grant_index)
    return m.GetInputs(header.rid, header.session, context.id_bytes, context.fence, cursor)


def _build_log_read(header: Header, batch: list[Pending]) -> m.Message:
    return m.GetValues(header.rid, batch[0].context.id_bytes, LOG_VALUE, min_index=header.grant_index)


def _build_settlements(header: Header, batch: list[Pending]) -> m.Message:
    items = [
        Settlement(id, fence, number, tuple(used.items()), is_unused, pause, error).to_wire()
        for id, fence, number, used, is_unused, pause, error in _rows(batch)
    ]
    return m.SettleLimits(header.rid, header.session, items)


def _build_acquisition(header: Header, batch: list[Pending]) -> m.Message:
    ((id, fence, number, uses, wait_ms, is_idle, step, _declared),) = _rows(batch)
    return m.AcquireLimits(header.rid, header.session, id, fence, number, uses_to_wire(uses), wait_ms, is_idle, step)


def _unpack_acquisition(reply: m.AcquireLimitsReply, batch: list[Pending]) -> list[object]:
    if reply.outcome == AcquireOutcome.STALE:
        return [_stale_limits(batch[0].context)]
    return [Acquired(reply.outcome == AcquireOutcome.GRANTED, reply.delay_ms)]


def _stale_limits(context: AttemptState) -> StaleFence:
    return stale_error("use the limits", context)


ROUTES: Final[dict[type, Route]] = {
    # Settlements go first, because they may free the slots that steps need.
    Settle: Route(
        _build_settlements,
        lambda reply, _batch: [Settled(reply.time_ms, delay_ms) for delay_ms in reply.delays_ms],
        lambda _pending: LIMIT_ITEM_BYTES,
        count_max=BATCH_ITEMS,
        if_lost=_stale_limits,
        precedes_outcomes=True,
        delays_reconnect=True,
    ),
    Acquire: Route(
        _build_acquisition,
        _unpack_acquisition,
        lambda _pending: LIMIT_ITEM_BYTES,
        in_flight_max=ACQUISITIONS_MAX,
        if_lost=_stale_limits,
        precedes_outcomes=True,  # This keeps it ahead of its own later settlement.
    ),
    WriteLog: Route(
        _build_values,
        _unpack_values,
        _value_bytes,
        count_max=BATCH_ITEMS,
        in_flight_max=LOGS_IN_FLIGHT_MAX,
        precedes_outcomes=True,
        is_optional=True,
    ),
    ReadLog: Route(
        _build_log_read,
        lambda reply, _batch: [reply.values],
        lambda _pending: limits.KIB,
        in_flight_max=LOGS_IN_FLIGHT_MAX,
        is_optional=True,
    ),
    Checkpoint: Route(
        lambda header, batch: m.Checkpoint(header.rid, header.session, _rows(batch)),
        _unpack_checkpoints,
        lambda pending: len(pending.request.data or b""),
        count_max=limits.SESSION_TASKS_MAX,
        if_lost=lambda context: stale_error("save the checkpoint", context),
        delays_reconnect=True,
    ),
    AppendSteps: Route(
        _build_steps,
        _unpack_steps,
        _step_bytes,
        count_max=STEP_BATCH_TASKS,
        if_lost=lambda context: stale_error("save a step record", context),
        delays_reconnect=True,
    ),
    ValueWrite: Route(_build_values, _unpack_values, _value_bytes, count_max=BATCH_ITEMS, delays_reconnect=True),
    FetchPage: Route(
        _build_page_request,
        lambda reply, _batch: [(reply.rows, reply.cursor)],
        lambda pending: len(pending.request.cursor),
        if_lost=lambda _context: (None, None),
    ),
}
"""The routes, in the order in which their messages are sent."""
