"""What a verb asks of the shell that runs it.

A *verb* is a generator: no thread, no socket, no waiting in it. It yields steps and is sent their results; a shell
performs them, with threads or by ``await`` (``client/io/runner.py``). The error of a call is raised at its
step. A verb that is not run to its end is closed, and its calls are given up by the shell.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, TypeVar

import attrs

from tq.client.core import Call, RequestFactory, Subscription
from tq.errors import ProtocolError
from tq.protocol import messages as m

T = TypeVar("T")
R = TypeVar("R", bound=m.Message)


@attrs.frozen
class SendRequest:
    """Send a request, come back with its reply."""

    make_request: RequestFactory
    deadline_ms: int | None


@attrs.frozen
class StartRequest:
    """Send a request, come back at once with the call, so that several are under way."""

    make_request: RequestFactory
    deadline_ms: int | None


@attrs.frozen
class AwaitReply:
    """Come back with the reply of a call that was begun."""

    call: Call


@attrs.frozen
class Subscribe:
    """Begin a subscription, come back when the broker said yes. If that fails it is ended."""

    subscription: Subscription
    deadline_ms: int


@attrs.frozen
class Pause:
    """Let time pass."""

    wait_ms: int


Effect = SendRequest | StartRequest | AwaitReply | Subscribe | Pause
Operation = Generator[Effect, Any, T]


def bind_request(value: T, make: Callable[[int, T], m.Message]) -> RequestFactory:
    """A request of this turn of a loop; a bare lambda would see the value of the last one."""
    return lambda rid: make(rid, value)


def expect_reply(reply: Any, kind: type[R]) -> R:
    if not isinstance(reply, kind):
        raise ProtocolError(
            f"the broker sent an unexpected response ({type(reply).__name__} instead of {kind.__name__}). Check that "
            "it is a tq broker of a compatible version."
        )
    return reply
