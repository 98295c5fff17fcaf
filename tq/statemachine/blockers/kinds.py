"""The reasons why a pending task has not started.

A *blocker* is one such reason, with the values that describe it. The code that enforces a rule also decides whether the
rule blocks a task, so an explanation cannot disagree with a claim. Blockers are never stored.

To add a blocker, add a class here, return it from ``find.py``, and give it a clause in ``explanation/pending.py``.
"""

import attrs

from tq.model.enums import Feature, State
from tq.model.named_limits import LimitValue
from tq.model.rates import Rate
from tq.statemachine.queues.queue_settings import Pause

# ---- The task's queue ----


@attrs.frozen
class QueuePaused:
    pause: Pause


@attrs.frozen
class QueueSlotsFull:
    slots: int
    running: int


@attrs.frozen
class QueueRateReached:
    rate: Rate
    opens_ms: int


# ---- Workers ----


@attrs.frozen
class NoWorker:
    """No session has the task's queue and type."""

    declared_queue: str | None = None  # The queue that the task's code declares, if that is another one.


@attrs.frozen
class WorkersOutdated:
    """No session for the task's queue and type has all of the ``features`` that the task requires."""

    features: list[Feature]


@attrs.frozen
class WorkersDraining:
    """Every worker that could run the task is shutting down."""

    names: list[str]


# ---- The task's keys ----


@attrs.frozen
class OrderKeyHeld:
    key: str
    holder: bytes
    holder_state: State | None  # None if an overrun of that task holds the key.


@attrs.frozen
class KeySlotsFull:
    key: str
    slots: int
    running: int
    some_holders: list[bytes]


@attrs.frozen
class KeyRateReached:
    key: str
    rate: Rate
    opens_ms: int


@attrs.frozen
class BehindSameKey:
    """The task's limits are open, but other tasks with the same keys come first."""


# ---- Named limits ----


@attrs.frozen
class LimitWait:
    """A named limit does not allow the task, or its ``step``, to start yet.

    Attributes:
        key: None for a shared limit.
        value: None if the limit has no value, and is only paused.
        opens_ms: None while the limit waits for a slot.
        is_outranked: Whether other tasks come first when the limit opens.
        error: The exception of the call that last paused the limit, or empty.
    """

    name: str
    key: str | None
    step: str | None
    value: LimitValue | None
    running: int
    opens_ms: int | None
    is_paused: bool
    is_outranked: bool
    error: str = ""


# ---- Batches ----


@attrs.frozen
class BatchFilling:
    """The task's batch has ``count`` of ``size`` items. It starts when it is full, or at ``ready_ms``."""

    count: int
    size: int
    ready_ms: int


# ---- Nothing but a free worker slot ----


@attrs.frozen
class Queued:
    """The task is claimable, after ``ahead`` others of its type. If counting stopped early, ``is_more`` is true."""

    ahead: int
    is_more: bool


QueueBlocker = QueuePaused | QueueSlotsFull | QueueRateReached
WorkerBlocker = NoWorker | WorkersOutdated | WorkersDraining
KeyBlocker = OrderKeyHeld | KeySlotsFull | KeyRateReached | BehindSameKey
BusyLimit = QueueSlotsFull | QueueRateReached | KeySlotsFull | KeyRateReached | LimitWait
Blocker = QueueBlocker | WorkerBlocker | KeyBlocker | LimitWait | BatchFilling | Queued
