"""The requests that a handler in a child process makes, through its worker.

The child encodes each request and keeps its callback (``PendingRequests``). The worker passes the request to the
attempt's channel, and replies with the request's number and a result or an error (``Relay``).
"""

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from tq.attempt.requests import (
    Acquire,
    Acquired,
    AppendSteps,
    Callback,
    Checkpoint,
    FetchPage,
    Pause,
    Progress,
    ReadLog,
    Request,
    Row,
    RowAdder,
    Settle,
    Settled,
    WriteLog,
)
from tq.attempt.step_write import is_outcome
from tq.errors import BrokerUnavailable, StaleFence, TqError, from_wire, to_wire
from tq.model.manifest import LimitDeclaration
from tq.model.named_limits import LimitUse
from tq.model.value_record import ValueWrite
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.executors.pipe_protocol import REPLY, REQUEST
from tq.worker.logs.forwarding import HandleRecord

Send = Callable[[list[Any]], None]


class OfferStep(NamedTuple):
    """The record that follows an unanswered ``AppendSteps``.

    If the worker can add it to that request, the reply has one more status. Otherwise, the child sends it again.
    """

    number: int
    row: Row


ChildRequest = Request | OfferStep | HandleRecord

_KINDS: Final[tuple[Any, ...]] = (
    *(Progress, Checkpoint, FetchPage, AppendSteps, ValueWrite, ReadLog, WriteLog, Acquire, Settle),
    *(OfferStep, HandleRecord),
)
_NUMBERS: Final = {kind: number for number, kind in enumerate(_KINDS)}
# CBOR turns every record into a list. These tables restore the nested records and the results.
_FIELDS: Final[dict[type, dict[str, Callable[[Any], object]]]] = {
    WriteLog: {"write": ValueWrite._make},
    Settle: {"pause": Pause._make},
    Acquire: {
        "uses": lambda rows: tuple(map(LimitUse._make, rows)),
        "declared": lambda rows: tuple(map(LimitDeclaration._make, rows)),
    },
}
_RESULTS: Final[dict[type, Callable[[Any], object]]] = {
    Acquire: Acquired._make,
    Settle: Settled._make,
    FetchPage: tuple,
    AppendSteps: tuple,
}


def decode_request(frame: list[Any]) -> ChildRequest:
    """Return the request in a REQUEST frame."""
    kind = _KINDS[frame[3]]
    request = kind._make(frame[4:])
    for name, restore in _FIELDS.get(kind, {}).items():
        if (value := getattr(request, name)) is not None:
            request = request._replace(**{name: restore(value)})
    return request  # type: ignore[no-any-return]


class PendingRequests:
    """A child's unanswered requests. Any thread may send one."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._numbers = count()
        self._pending: dict[int, tuple[type, Callback]] = {}

    def send(self, fence: int, request: ChildRequest, done: Callback | None = None) -> RowAdder | None:
        """Implement ``Channel.send``. Raises ``BrokerUnavailable`` for a value if a handler has closed the pipe."""
        kind, number = type(request), next(self._numbers)
        if done is not None:
            self._pending[number] = kind, done
        try:
            self._send([REQUEST, fence, None if done is None else number, _NUMBERS[kind], *request])
        except OSError as error:
            self._pending.pop(number, None)
            failure = BrokerUnavailable(f"cannot send a request to the worker's main process: {error}")
            if kind is ValueWrite:
                raise failure from error
            if done is not None:
                done(failure)
        if type(request) is AppendSteps:
            return partial(self._offer, fence, [request.number + len(request.rows)])
        return None

    def _offer(self, fence: int, next_numbers: list[int], row: Row) -> bool:
        """Offer one further record, whose fate only the reply shows."""
        if next_numbers:
            self.send(fence, OfferStep(next_numbers.pop(), row))
        return False

    def on_reply(self, number: int, result: Any, error: Any) -> None:
        if (pending := self._pending.get(number)) is None:
            return
        kind, done = pending
        if not (kind is ReadLog and result is None):  # The rows may still follow.
            self._pending.pop(number, None)
        if error is not None:
            done(from_wire(error))
        else:
            done(_RESULTS[kind](result) if kind in _RESULTS else result)

    def on_new_attempt(self) -> None:
        """Ignore the late replies that only an earlier attempt could use."""
        for number, (kind, _done) in self._pending.copy().items():
            if kind in (AppendSteps, ReadLog):
                self._pending.pop(number, None)


class Relay:
    """Forwards the requests of one attempt, so that a step's result and the next step's start record share a sync."""

    def __init__(self, attempt: RunningAttempt, send: Send) -> None:
        self._attempt, self._send = attempt, send
        self._add_row: RowAdder | None = None
        self._next_row_number = 0
        self._was_offered = False  # Whether the next record came while the previous request was unanswered.

    def expects_offer(self, request: ChildRequest) -> bool:
        """Return whether a request ends with a step's outcome, and the handler was quick to follow the previous one."""
        return self._was_offered and type(request) is AppendSteps and is_outcome(request.rows[-1])

    def forward(self, fence: int, number: int | None, request: Request | OfferStep) -> None:
        attempt, done = self._attempt, None if number is None else partial(self.reply, number)
        # Each item of a batch has its own dependency results, and its own history if it pauses at one of them.
        candidates = attempt.items if attempt.items and type(request) in (FetchPage, AppendSteps) else [attempt]
        context = next((each.context for each in candidates if each.fence == fence), None)
        if context is not None and isinstance(request, Progress):
            context.side_state.progress = request
        if context is None or context.channel is None:
            if done is not None:
                ended = StaleFence("cannot send a request to the broker: the attempt has already ended")
                done((None, None) if type(request) is FetchPage else ended)  # A page without rows has that meaning.
        elif isinstance(request, OfferStep):
            self._was_offered = True
            if request.number == self._next_row_number and self._add_row is not None and self._add_row(request.row):
                self._note_progress([request.row])
        elif isinstance(request, AppendSteps):
            self._was_offered &= not is_outcome(request.rows[-1])
            self._next_row_number = request.number + len(request.rows)
            self._note_progress(request.rows)
            self._add_row = context.channel.send(context, request, done)
        else:
            context.channel.send(context, request, done)

    def reply(self, number: int, result: object) -> None:
        self._send(
            [REPLY, number, None, to_wire(result)] if isinstance(result, TqError) else [REPLY, number, result, None]
        )

    def _note_progress(self, rows: list[Row]) -> None:
        self._attempt.context.side_state.has_child_progressed |= any(has_progressed for _, _, has_progressed in rows)
