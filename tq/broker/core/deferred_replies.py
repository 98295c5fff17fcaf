"""Helpers for requests that get their response later, from the log or after a wait.

While a handler is running, ``Dispatcher.dispatch`` turns a TqError into the response. These helpers do the same for
callbacks that run afterwards.
"""

from collections.abc import Callable
from functools import partial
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
    """Return a callback that responds to request ``rid`` with its result. A TqError is sent as an error.

    The callback also takes the index of the log entry that produced the result, or 0 if there is none.
    """

    def respond(result: object, index: int = 0) -> None:
        if isinstance(result, TqError):
            requester.send_error(rid, result)
        else:
            requester.send(build_reply(result, index))

    return respond


def join_results(count: int, respond: ResultCallback) -> list[ResultCallback]:
    """Return a callback for each of the ``count`` commands into which a request was split.

    After the last of them, ``respond`` receives the concatenated lists of results, or the first error. The request must
    be safe to repeat, because the other commands may have been applied.
    """
    if count == 1:
        return [respond]
    received: dict[int, tuple[Any, int]] = {}

    def receive(number: int, result: object, index: int = 0) -> None:
        received[number] = (result, index)
        if len(received) == count:
            results, indexes = zip(*[received[position] for position in range(count)], strict=True)
            error = next((result for result in results if isinstance(result, TqError)), None)
            respond([item for result in results for item in result] if error is None else error, max(indexes))

    return [partial(receive, number) for number in range(count)]


def run_or_send_error(requester: Requester, rid: int, proceed: Callable[[], object]) -> None:
    """Call ``proceed``, which responds to the request. If it raises a TqError, send that as the response."""
    try:
        proceed()
    except TqError as error:
        requester.send_error(rid, error)
