"""Helpers for requests that get their response later, from the log or after a wait.

While a handler is running, ``Dispatcher.dispatch`` turns a TqError into the response. These helpers do the same for
callbacks that run afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from tq.broker.core.requester import Requester
from tq.errors import TqError
from tq.protocol.messages import Message

ReplyBuilder = Callable[[Any, int], Message]
"""Builds the reply from a command's result and the index of its log entry."""


class ResultCallback(Protocol):
    """Called once with a result or a TqError, and with the index of the log entry if there is one."""

    def __call__(self, result: object, index: int = 0) -> None: ...


def make_responder(requester: Requester, rid: int, build_reply: ReplyBuilder) -> ResultCallback:
    """Return a callback that responds to the request with ID ``rid`` once its result is known.

    The callback takes the result and the index of the log entry that produced it, or 0 if there is none. A result that
    is a TqError is sent as an error.
    """

    def respond(result: object, index: int = 0) -> None:
        if isinstance(result, TqError):
            requester.send_error(rid, result)
        else:
            requester.send(build_reply(result, index))

    return respond


def run_or_send_error(requester: Requester, rid: int, proceed: Callable[[], object]) -> None:
    """Call ``proceed``, which responds to the request. If it raises a TqError, send that as the response."""
    try:
        proceed()
    except TqError as error:
        requester.send_error(rid, error)
