"""The requests about named limits that a running handler sends through its ``Channel``, and their responses."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tq.errors import TqError
from tq.model.manifest import LimitDeclaration
from tq.model.named_limits import LimitUse

Uses = tuple[LimitUse, ...]
LimitSet = frozenset[tuple[str, str | None]]
"""The names and keys of some limits, without their costs."""


class Acquire(NamedTuple):
    """A request to charge limits for one try of a step. Repeating it keeps its position.

    The broker may take ``wait_ms`` to respond. With ``is_idle``, it responds as soon as waiting is unlikely to help.
    """

    charge_number: int
    uses: Uses
    wait_ms: int
    is_idle: bool
    step: str
    declared: tuple[LimitDeclaration, ...] = ()  # The limits' values, in case the worker has not declared them.


class Pause(NamedTuple):
    """The closing of a limit, or of one of its keys, for everyone."""

    name: str
    key: str | None
    for_ms: int


class Settle(NamedTuple):
    """A request to end a charge, or to withdraw the request for it.

    ``used`` has the actual units by limit name, and the other estimates stand. ``pause`` refunds those estimates
    instead, and ``is_unused`` refunds the whole charge. ``error`` is the exception behind a ``Snooze``.
    """

    charge_number: int
    used: dict[str, int]
    is_unused: bool
    pause: Pause | None
    error: str = ""


class Acquired(NamedTuple):
    """The response to ``Acquire``. ``retry_ms`` is the time until a rejected request could succeed, if it is known."""

    is_granted: bool
    retry_ms: int | None


class Settled(NamedTuple):
    """The response to ``Settle``. After a pause, the task must wait for ``delay_ms`` from the log time ``time_ms``."""

    time_ms: int
    delay_ms: int


LimitRequest = Acquire | Settle
LimitResponse = Acquired | Settled | TqError
LimitCallback = Callable[[LimitResponse], None]


def limit_set(uses: Uses) -> LimitSet:
    return frozenset((use.name, use.key) for use in uses)
