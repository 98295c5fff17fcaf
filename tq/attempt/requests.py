"""The requests that a running handler sends through its ``Channel``, and their results.

A request's callback receives the result that its class describes, or a ``TqError``. ``ValueWrite`` is a request too. It
has no callback, and is stored before the attempt's later step records and its outcome.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from tq.errors import TqError
from tq.model.manifest import LimitDeclaration
from tq.model.named_limits import LimitUse
from tq.model.reports import ReportStatus
from tq.model.value_record import ValueWrite

READ_WAIT_MS: Final = 5_000  # The longest time for which a handler waits for its stored log.

Callback = Callable[[Any], None]
Row = tuple[bytes, bytes | None, bool]
"""A step record, its compensation task or None, and whether it shows that the run has made progress."""
WriteResult = tuple[int, list[ReportStatus]] | TqError
"""The result of ``AppendSteps``: the log time and a report status for each record, or an error."""
WriteCallback = Callable[[WriteResult], None]
RowAdder = Callable[[Row], bool]
"""Adds a record to a batch unless the batch has been sent, and returns whether it did."""
Uses = tuple[LimitUse, ...]
LimitSet = frozenset[tuple[str, str | None]]
"""The names and keys of some limits, without their costs."""


class Progress(NamedTuple):
    """A progress report, which the sender has also stored in the context. It has no callback, and may be lost."""

    done: float
    total: float | None
    note: str | None


class Checkpoint(NamedTuple):
    """A checkpoint to store, or to delete if ``data`` is None. ``number`` increases. The result is None."""

    number: int
    data: bytes | None


class FetchPage(NamedTuple):
    """A request for the next ``Page`` of the step history, or else of the dependencies' results."""

    cursor: bytes
    is_step_log: bool


class AppendSteps(NamedTuple):
    """Step records to store. ``number`` is the number of the first one, counted across all attempts."""

    number: int
    rows: list[Row]


class ReadLog(NamedTuple):
    """A request for the rows of the stored log. The result None ends the caller's wait, although rows may follow."""


class WriteLog(NamedTuple):
    """A replacement for the stored log, without a callback. ``is_last`` sends the latest one ahead of the outcome."""

    write: ValueWrite | None
    is_last: bool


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
Request = Progress | Checkpoint | FetchPage | AppendSteps | ValueWrite | ReadLog | WriteLog | Acquire | Settle


def limit_set(uses: Uses) -> LimitSet:
    return frozenset((use.name, use.key) for use in uses)
