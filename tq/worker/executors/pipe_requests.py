"""The requests that a handler in a child process makes to the broker, through its worker.

The child numbers each request and keeps its callback (``PendingRequests``). The worker passes the request to the
attempt's channel, and replies with that number and a result or an error (``relay``).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, NamedTuple

from tq.errors import BrokerUnavailable, StaleFence, TqError, from_wire, to_wire
from tq.worker.attempts.attempt import RunningAttempt
from tq.worker.executors import pipe_protocol

Send = Callable[[list[Any]], None]


class RequestKind(enum.StrEnum):
    """The kinds of request. Each comment has the arguments, and then the result."""

    CHECKPOINT = "checkpoint"  # number, data; null
    PAGE = "page"  # number, cursor, is step log; [rows, cursor]
    STEPS = "step record"  # first number, rows; [log time, statuses]
    LIMITS = "limit"  # see `pack_limit_request`; `Acquired` or `Settled`


class Pending(NamedTuple):
    kind: RequestKind
    done: Callable[[Any], None]
    decode: Callable[[list[Any]], object]


class PendingRequests:
    """A child's unanswered requests. Any thread may send one."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._numbers = count()
        self._pending: dict[int, Pending] = {}

    def send(
        self,
        kind: RequestKind,
        fence: int,
        arguments: Sequence[object],
        done: Callable[[Any], None],
        decode: Callable[[list[Any]], object] = tuple,
    ) -> None:
        """Send a request. ``done`` receives the decoded result or a ``TqError``."""
        number = next(self._numbers)
        self._pending[number] = Pending(kind, done, decode)
        try:
            self._send([pipe_protocol.REQUEST, fence, number, kind.value, *arguments])
        except OSError as error:
            self._pending.pop(number, None)
            done(BrokerUnavailable(f"cannot send the {kind} request to the worker's main process: {error}"))

    def on_reply(self, number: int, result: list[Any] | None, error: list[Any] | None) -> None:
        pending = self._pending.pop(number, None)
        if pending is None:
            return
        if error is not None:
            pending.done(from_wire(error))
        else:
            pending.done(None if result is None else pending.decode(result))

    def discard(self, kind: RequestKind) -> None:
        """Ignore the replies to the unanswered requests of one kind."""
        for number, pending in self._pending.copy().items():
            if pending.kind is kind:
                self._pending.pop(number, None)


def relay(attempt: RunningAttempt, send: Send, fence: int, number: int, kind: str, *arguments: Any) -> None:
    """Forward the request of the child that is running ``attempt``, and ``send`` the reply when it arrives."""

    def reply(result: Sequence[object] | TqError | None) -> None:
        if isinstance(result, TqError):
            send([pipe_protocol.REPLY, number, None, to_wire(result)])
        else:
            send([pipe_protocol.REPLY, number, None if result is None else list(result), None])

    # Each item of a batch has its own dependency results.
    candidates = attempt.items if attempt.items and kind == RequestKind.PAGE else [attempt]
    context = next((each.context for each in candidates if each.fence == fence), None)
    if context is None or context.channel is None:
        ended = StaleFence(f"cannot send the {kind} request: the attempt has already ended")
        reply((None, None) if kind == RequestKind.PAGE else ended)  # A page without rows has that meaning.
    elif kind == RequestKind.CHECKPOINT:
        checkpoint_number, data = arguments
        context.channel.save_checkpoint(context, checkpoint_number, data, reply)
    elif kind == RequestKind.PAGE:
        page_number, cursor, is_step_log = arguments
        context.channel.fetch_page(context, page_number, cursor, reply, is_step_log)
    elif kind == RequestKind.STEPS:
        first_number, rows = arguments
        context.channel.append_steps(context, first_number, rows, reply)
    else:
        context.channel.request_limits(context, pipe_protocol.unpack_limit_request(list(arguments)), reply)
