"""Connects each type of request to the method that serves it."""

from collections.abc import Callable
from typing import Any

from tq.broker.core.requester import Requester
from tq.protocol.codec import REQUESTS
from tq.protocol.messages import Message, Request

HandlerTable = dict[type[Message], Callable[[Requester, Any], None]]


def handles[Method: Callable[[Any, Requester, Any], None]](request: type[Request]) -> Callable[[Method], Method]:
    """Mark a method as the handler of a request. ``Dispatcher`` must pass its object to ``collect_handlers``."""

    def mark(method: Method) -> Method:
        vars(method)["handled_request"] = request
        return method

    return mark


def collect_handlers(*owners: object) -> HandlerTable:
    """Return the marked methods of these objects. Raises TypeError unless every request has exactly one."""
    handlers: HandlerTable = {}
    for owner in owners:
        for name, member in vars(type(owner)).items():
            request = getattr(member, "handled_request", None)
            if request in handlers:
                raise TypeError(f"the request {request.__name__} has a second handler, {member.__qualname__}")
            if request is not None:
                handlers[request] = getattr(owner, name)
    if missing := [request.__name__ for request in REQUESTS if request not in handlers]:
        raise TypeError(
            f"these requests have no handler: {', '.join(missing)}. Mark a method with @handles, and pass its object "
            "to collect_handlers"
        )
    return handlers
