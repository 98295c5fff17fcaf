"""The requests that a handler in a child process makes to the broker, through its worker.

The child keeps each request's callback (``PendingRequests``). The worker passes the request to the attempt's channel,
and replies with the request's number and a result or an error (``relay``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple

from tq.attempt.limit_requests import Acquire, Acquired, LimitCallback, LimitRequest, Settled
from tq.attempt.state import Row, RowAdder, WriteCallback
from tq.attempt.step_write import is_outcome
from tq.errors import BrokerUnavailable, StaleFence, TqError, from_wire, to_wire
from tq.model.value_record import ValueWrite
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.executors import pipe_protocol
from tq.worker.executors.pipe_protocol import (
    APPEND_STEPS,
    CHECKPOINT,
    CHECKPOINT_REPLY,
    LIMIT_DETAIL,
    LIMITS,
    OFFER_STEP,
    PAGE,
    READ_LOG,
)

Send = Callable[[list[Any]], None]

REQUEST_NAMES: Final = {CHECKPOINT: "checkpoint", PAGE: "page", APPEND_STEPS: "step record", LIMITS: "limit"}
REPLY_FIELD_COUNTS: Final = {CHECKPOINT_REPLY: 0, PAGE: 2, APPEND_STEPS: 2, LIMITS: 1}
"""The number of fields between each reply's header and its error."""


def _reply_header(kind: int, fence: int, number: int) -> tuple[int, ...]:
    """Return the first fields of the reply to a request, which identify that request."""
    if kind == APPEND_STEPS:  # Only the numbers of step records repeat in another attempt.
        return kind, fence, number
    return CHECKPOINT_REPLY if kind == CHECKPOINT else kind, number


class Pending(NamedTuple):
    done: Callable[[Any], None]
    decode: Callable[[list[Any]], object]


class PendingRequests:
    """A child's unanswered requests. Any thread may send one."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._limit_numbers = count()
        self._pending: dict[tuple[int, ...], Pending] = {}

    def send(
        self,
        kind: int,
        fence: int,
        number: int,
        arguments: Sequence[object],
        done: Callable[[Any], None],
        decode: Callable[[list[Any]], object] = tuple,
    ) -> None:
        """Send a request. ``done`` receives the decoded result or a ``TqError``."""
        header = _reply_header(kind, fence, number)
        self._pending[header] = Pending(done, decode)
        try:
            self._send([kind, fence, number, *arguments])
        except OSError as error:
            self._pending.pop(header, None)
            name = REQUEST_NAMES[kind]
            done(BrokerUnavailable(f"cannot send the {name} request to the worker's main process: {error}"))

    def send_step_records(self, fence: int, number: int, rows: list[Row], done: WriteCallback) -> RowAdder:
        """Send step records. The returned function offers the next one, whose fate only the reply shows."""
        self.send(APPEND_STEPS, fence, number, [rows], done)
        next_numbers = [number + len(rows)]

        def offer(row: Row) -> bool:
            if next_numbers:
                with suppress(OSError):  # The record's own request then fails.
                    self._send([OFFER_STEP, fence, next_numbers.pop(), row])
            return False

        return offer

    def send_limit_request(self, fence: int, request: LimitRequest, done: LimitCallback) -> None:
        number = next(self._limit_numbers)
        *arguments, detail = pipe_protocol.pack_limit_request(request)
        if detail:
            with suppress(OSError):  # The request itself then fails too.
                self._send([LIMIT_DETAIL, fence, number, detail])
        response_class = Acquired if isinstance(request, Acquire) else Settled
        self.send(LIMITS, fence, number, arguments, done, lambda fields: response_class(*fields[0]))

    def on_reply(self, frame: list[Any]) -> None:
        header_end = -1 - REPLY_FIELD_COUNTS[frame[0]]
        pending = self._pending.pop(tuple(frame[:header_end]), None)
        if pending is None:
            return
        *fields, error = frame[header_end:]
        if error is not None:
            pending.done(from_wire(error))
        else:
            pending.done(pending.decode(fields) if fields else None)

    def discard_step_writes(self) -> None:
        """Ignore the replies to the unanswered requests that store step records."""
        for header in self._pending.copy():
            if header[0] == APPEND_STEPS:
                self._pending.pop(header, None)


def relay_log(attempt: RunningAttempt, send: Send, kind: int, *arguments: Any) -> None:
    """Forward a child's read or write of the stored log of ``attempt``."""
    channel = attempt.context.channel
    assert channel is not None
    if kind == READ_LOG:
        channel.read_log(attempt.context, lambda rows: send([READ_LOG, attempt.fence, rows]))
    else:
        fields, is_last = arguments
        channel.write_log(attempt.context, fields and ValueWrite._make(fields), is_last)


def relay(attempt: RunningAttempt, send: Send, kind: int, fence: int, number: int, *arguments: Any) -> RowAdder | None:
    """Forward the request of the child that is running ``attempt``, and ``send`` the reply when it arrives.

    For step records, return the function that adds another one to their request.
    """
    header = _reply_header(kind, fence, number)

    def reply(result: Sequence[object] | TqError | None) -> None:
        if isinstance(result, TqError):
            send([*header, *[None] * REPLY_FIELD_COUNTS[header[0]], to_wire(result)])
        else:
            fields = list(result or ())
            send([*header, fields, None] if kind == LIMITS else [*header, *fields, None])

    # Each item of a batch has its own dependency results.
    candidates = attempt.items if attempt.items and kind == PAGE else [attempt]
    context = next((each.context for each in candidates if each.fence == fence), None)
    if context is None or context.channel is None:
        ended = StaleFence(f"cannot send the {REQUEST_NAMES[kind]} request: the attempt has already ended")
        reply((None, None) if kind == PAGE else ended)  # A page without rows has that meaning.
    elif kind == CHECKPOINT:
        (data,) = arguments
        context.channel.save_checkpoint(context, number, data, reply)
    elif kind == PAGE:
        cursor, is_step_log = arguments
        context.channel.fetch_page(context, number, cursor, reply, is_step_log)
    elif kind == APPEND_STEPS:
        (rows,) = arguments
        context.side_state.has_child_progressed |= any(has_progressed for _row, _undo, has_progressed in rows)
        return context.channel.append_steps(context, number, rows, reply)
    else:
        context.channel.request_limits(context, pipe_protocol.unpack_limit_request(list(arguments)), reply)
    return None


class StepRelay:
    """Forwards one attempt's step records, so that a result and the next step's start record share a sync."""

    def __init__(self, attempt: RunningAttempt, send: Send) -> None:
        self._attempt, self._send = attempt, send
        self._add: RowAdder | None = None
        self._next_number = 0
        self._was_offered = False  # Whether the next record came while the previous request was unanswered.

    def expects_offer(self, rows: list[Row]) -> bool:
        """Return whether these records end with an outcome, and the handler was quick to follow the previous one."""
        return self._was_offered and is_outcome(rows[-1])

    def append(self, number: int, rows: list[Row]) -> None:
        self._was_offered &= not is_outcome(rows[-1])
        self._next_number = number + len(rows)
        self._add = relay(self._attempt, self._send, APPEND_STEPS, self._attempt.fence, number, rows)

    def offer(self, number: int, row: Row) -> None:
        self._was_offered = True
        if number == self._next_number and self._add is not None and self._add(row):
            _record, _undo, has_progressed = row
            self._attempt.context.side_state.has_child_progressed |= has_progressed
