"""Workflows as plain data, which ``program.py`` submits to tq and ``evaluation.py`` evaluates in Python."""

from collections.abc import Callable, Iterator
from typing import Any, Literal

import attrs

Policy = Literal["stop", "skip", "keep"]
Way = Literal["returns", "durably returns", "awaits"]


@attrs.frozen
class Call:
    """A task call. It returns its name and its argument, or the result of its ``body`` if it is a *parent*."""

    name: str
    seconds: int = 1
    failures: int = 0  # The call fails permanently this many times, and then its cause is fixed.
    key: Literal["unique", "idempotency_key", "order_key"] | None = None
    is_shared: bool = False  # Other callers may submit the call with the same key.
    is_stubborn: bool = False  # The function ignores a cancellation.
    body: Chain | None = None
    way: Way = "returns"
    not_before_s: int = 0  # The call's ``not_before``, counted from the start of the case.

    @property
    def is_deduplicated(self) -> bool:
        return self.key in ("unique", "idempotency_key")

    def list_traits(self) -> list[Any]:
        """Return a description of each option, or a false value if it has its default."""
        return [
            self.seconds != 1 and f"{self.seconds} s",
            self.failures and f"fails {self.failures}x",
            self.key,
            self.is_shared and "shared",
            self.is_stubborn and "stubborn",
            self.not_before_s and f"not before {self.not_before_s} s",
            self.body and f"{self.way} {self.body}",
        ]

    def __str__(self) -> str:
        details = ", ".join(filter(None, self.list_traits()))
        return f"{self.name}<{details}>" if details else self.name


@attrs.frozen
class Group:
    members: tuple[Chain, ...]
    failed: Policy = "stop"

    def __str__(self) -> str:
        policy = "" if self.failed == "stop" else f", failed={self.failed!r}"
        return f"group([{', '.join(map(str, self.members))}]{policy})"


@attrs.frozen
class Step:
    work: Call | Group
    is_prepared: bool = False  # The call ignores the previous result. A group always does.
    handler: Call | None = None


@attrs.frozen
class Chain:
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        text = ""
        for step in self.steps:
            prepared = ".task()" if step.is_prepared else ""
            text += f".then({step.work}{prepared})" if text else str(step.work)
            text += f".on_failure({step.handler})" if step.handler else ""
        return text


Expression = Call | Group | Step | Chain


def chain_of(work: Call | Group) -> Chain:
    return Chain((Step(work),))


def walk(expression: Expression | None) -> Iterator[Expression]:
    """Yield an expression and everything inside it, including the bodies of parents."""
    match expression:
        case None:
            return
        case Call(body=body):
            children = (body,)
        case Step(work=work, handler=handler):
            children = (work, handler)
        case Group(members=children) | Chain(steps=children):
            pass
    yield expression
    for child in children:
        yield from walk(child)


def map_calls(change: Callable[[Call], Call], chain: Chain) -> Chain:
    """Return a chain in which every call has been changed, except the error handlers."""

    def map_work(work: Call | Group) -> Call | Group:
        if isinstance(work, Group):
            return attrs.evolve(work, members=tuple(map_calls(change, member) for member in work.members))
        return change(attrs.evolve(work, body=work.body and map_calls(change, work.body)))

    return Chain(tuple(attrs.evolve(step, work=map_work(step.work)) for step in chain.steps))


def calls_in(expression: Expression | None) -> list[Call]:
    return [item for item in walk(expression) if isinstance(item, Call)]


def handlers_in(expression: Expression) -> list[Call]:
    return [item.handler for item in walk(expression) if isinstance(item, Step) and item.handler]
