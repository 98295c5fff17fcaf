"""What an operator decided for a queue: whether it is paused, how long it may get, what its tasks have that do not say
it themselves, and how long its ended tasks are kept.

Theory. Settings are decided in the log and stand in the state (META), so all nodes act alike and a new leader knows
them. What a task gets from its queue is given to it when it is submitted and stays its own: a change of settings speaks
of what happens from then on, and never reaches back into tasks that were accepted (features that did so elsewhere
surprised people: a task whose retries vanished while it waited).

A queue without settings has no row here and costs nothing: the hot paths ask whether any queue has some, and look no
further. A setting that is back at its default leaves; the row goes with its last one.

A default says what a task has that does not name the option, whatever the value: who writes out the built-in value has
said it. What is compared for duplicates is the request as it was sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import attrs

from tq import limits
from tq.errors import InvalidRequest, Unsupported
from tq.model import cbor
from tq.model.enums import State
from tq.model.rates import Rate
from tq.model.rates import parse as parse_rate
from tq.model.task_spec import Retry, check_name, check_retry
from tq.statemachine.limits import fairness
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

FORMAT_3_SETTINGS: Final = ("concurrency", "key_concurrency", "rate", "key_rate", "wait_max_ms")
"""Exist from entries of format 3 on, and are shown only where they are set: what
older entries answer stays as it is."""
RESERVED_IN_FORMAT_2: Final = ("rate", "concurrency")
"""In entries of format 2."""

LENGTH_STATES: Final = (State.WAITING, State.SCHEDULED, State.PENDING)
"""Whose tasks make the length of a queue."""


@attrs.frozen
class Pause:
    """``by``: who, as they named themselves. ``since_ms``: log time."""

    by: str
    since_ms: int
    reason: str | None = None


@attrs.frozen
class QueueSettings:
    """None: the default. Durations in ms; ``finished``: completed, cancelled, expired and skipped tasks."""

    pause: Pause | None = None
    max_length: int | None = None
    timeout_ms: int | None = None
    expires_in_ms: int | None = None
    result_ttl_ms: int | None = None
    retry: Retry | None = None
    finished_keep_ms: int | None = None
    dead_keep_ms: int | None = None
    concurrency: int | None = None
    key_concurrency: int | None = None
    rate: Rate | None = None
    key_rate: Rate | None = None
    wait_max_ms: int | None = None

    @property
    def has_defaults(self) -> bool:
        """For tasks that do not say them."""
        return (self.timeout_ms, self.expires_in_ms, self.result_ttl_ms, self.retry) != (None, None, None, None)

    def retention_ms(self, state: State) -> int | None:
        """How long a task that ended so is kept, if this queue says it."""
        return self.dead_keep_ms if state is State.DEAD else self.finished_keep_ms

    def to_view(self) -> dict[str, Any]:
        """The settings under the names by which they are set, null: the default;
        those of LATER only if they are set."""
        pause, retry = self.pause, self.retry
        later = {name: value for name in FORMAT_3_SETTINGS if (value := getattr(self, name)) is not None}
        return {
            "paused": None if pause is None else {"by": pause.by, "since_ms": pause.since_ms, "reason": pause.reason},
            **{name: getattr(self, name) for name in _INTEGER_SETTINGS},
            "retry": None if retry is None else list(retry),
            **{name: str(value) if isinstance(value, Rate) else value for name, value in later.items()},
        }


DEFAULT: Final = QueueSettings()


# ---- changing -----------------------------------------------------------------------------------------


def required_format(changes: Iterable[Sequence[object]]) -> int:
    """The least format of an entry that may carry these."""
    return 3 if any(name in FORMAT_3_SETTINGS for name, _ in changes) else 2


def apply_changes(
    before: QueueSettings, changes: list[list[Any]], by: str, now_ms: int, format_: int | None = None
) -> QueueSettings:
    """``changes``: [name, value] each, names as in ``shown``; null: the default again. ``paused`` is true or false,
    with ``reason``. ``format_``: of the entry; None: all settings exist.

    Raises InvalidRequest and Unsupported, naming the setting.
    """
    values = {}
    for name, value in changes:
        is_later = format_ is not None and format_ < 3 and name in FORMAT_3_SETTINGS
        if is_later and name in RESERVED_IN_FORMAT_2:
            raise Unsupported(
                f"the queue setting {name!r} is not supported until all nodes are upgraded", detail={"field": name}
            )
        if is_later or name not in CHECKS:
            raise Unsupported(
                f"unknown queue setting {name!r}. The settings are {', '.join(CHECKS)}", detail={"field": name}
            )
        if name in values:
            raise InvalidRequest.of(name, value, "the setting appears more than once in the request")
        values[name] = None if value is None else CHECKS[name](name, value)
    pause = before.pause
    if "paused" in values:
        reason = values.get("reason")
        if not values["paused"]:
            pause = None
        elif pause is None or (pause.by, pause.reason) != (by, reason):
            pause = Pause(by, now_ms, reason)
    if (reason := values.pop("reason", None)) is not None and not values.get("paused"):
        raise InvalidRequest.of("reason", reason, "a reason is allowed only when you pause the queue")
    values.pop("paused", None)
    return attrs.evolve(before, pause=pause, **values)


def _integer_check(low: int, high: int) -> Callable[[str, Any], int]:
    def check(name: str, value: Any) -> int:
        if value.__class__ is not int:
            raise InvalidRequest.of(name, value, "must be an integer")
        if not low <= value <= high:
            raise InvalidRequest.of(name, value, f"must be between {low} and {high}")
        return int(value)

    return check


def _check_boolean(name: str, value: Any) -> bool:
    if value.__class__ is not bool:
        raise InvalidRequest.of(name, value, "must be true or false")
    return bool(value)


CHECKS: Final[dict[str, Callable[[str, Any], Any]]] = {
    "paused": _check_boolean,
    "reason": lambda name, value: check_name(name, value, limits.QUEUE_REASON_CHARS_MAX),
    "max_length": _integer_check(0, limits.QUEUE_LENGTH_MAX),
    "timeout_ms": _integer_check(1, limits.DURATION_MS_MAX),
    "expires_in_ms": _integer_check(1, limits.DURATION_MS_MAX),
    "result_ttl_ms": _integer_check(0, limits.DURATION_MS_MAX),
    "retry": lambda _name, value: check_retry(value),
    "finished_keep_ms": _integer_check(0, limits.DURATION_MS_MAX),
    "dead_keep_ms": _integer_check(0, limits.DURATION_MS_MAX),
    "concurrency": _integer_check(1, limits.CONCURRENCY_MAX),
    "key_concurrency": _integer_check(1, limits.CONCURRENCY_MAX),
    "rate": parse_rate,
    "key_rate": parse_rate,
    "wait_max_ms": _integer_check(1, limits.DURATION_MS_MAX),
}
_INTEGER_SETTINGS: Final = (
    "max_length",
    "timeout_ms",
    "expires_in_ms",
    "result_ttl_ms",
    "finished_keep_ms",
    "dead_keep_ms",
)


# ---- the rows -----------------------------------------------------------------------------------------


def _encode(settings: QueueSettings) -> bytes:
    """What is not at its default, as a map."""
    values = {
        name: value
        for name in (*_INTEGER_SETTINGS, *FORMAT_3_SETTINGS)
        if (value := getattr(settings, name)) is not None
    }
    if settings.retry is not None:
        values["retry"] = list(settings.retry)
    if settings.pause is not None:
        values["paused"] = list(attrs.astuple(settings.pause))
    return cbor.dumps(values)


def _decode(raw: bytes) -> QueueSettings:
    values = cbor.loads(raw)
    pause, retry = values.pop("paused", None), values.pop("retry", None)
    values |= {name: Rate(*values[name]) for name in ("rate", "key_rate") if name in values}
    return QueueSettings(
        pause=None if pause is None else Pause(*pause), retry=None if retry is None else Retry(*retry), **values
    )  # fmt: skip


def read_all(txn: ReadTxn) -> dict[int, QueueSettings]:
    """By queue number, of the queues that have some."""
    at = len(keys.QUEUE_SETTINGS)
    return {keys.U32.unpack(key[at:])[0]: _decode(raw) for key, raw in scan(txn, Table.META, keys.QUEUE_SETTINGS)}


def read(txn: ReadTxn, number: int) -> QueueSettings:
    raw = txn.get(Table.META, keys.QUEUE_SETTINGS + keys.U32.pack(number))
    return DEFAULT if raw is None else _decode(raw)


# ---- in memory ----------------------------------------------------------------------------------------


class QueueSettingsIndex:
    """The settings of all queues by number, laid out for those who ask at each task: most often all of it is empty.

    ``paused``: queues. ``lengths``: (max_length, the keys in COUNTS that make up the length). ``given``: queues with
    defaults for their tasks. ``kept``: queues with a retention of their own. ``limited``: queues that let only so many
    start. ``fair``: queues whose tasks start by turns (``statemachine/limits/fairness.py``). ``ageing``:
    ``wait_max_ms`` of those that have it.
    """

    def __init__(self, txn: ReadTxn) -> None:
        self.paused: dict[int, Pause] = {}
        self.length_limits: dict[int, tuple[int, tuple[bytes, ...]]] = {}
        self.with_defaults: dict[int, QueueSettings] = {}
        self.with_retention: dict[int, QueueSettings] = {}
        self.limited: dict[int, QueueSettings] = {}
        self.wait_max_ms: dict[int, int] = {}
        self.fair_ordinals = fairness.load_fair_queues(txn)
        self._all: dict[int, QueueSettings] = {}
        self._changed_queues: set[int] = set()
        for number, settings in read_all(txn).items():
            self._index(number, settings)

    def get(self, number: int) -> QueueSettings:
        return self._all.get(number, DEFAULT)

    def has_settings(self, number: int) -> bool:
        """Whether anything was decided for the queue."""
        return number in self._all

    def take_changed_queues(self) -> set[int]:
        """Queues whose settings have changed since somebody asked last; at first, all that have some."""
        touched, self._changed_queues = self._changed_queues, set()
        return touched

    def put(self, txn: Txn, number: int, settings: QueueSettings) -> None:
        key = keys.QUEUE_SETTINGS + keys.U32.pack(number)
        if settings == DEFAULT:
            txn.delete(Table.META, key)
        else:
            txn.put(Table.META, key, _encode(settings))
        self._index(number, settings)

    def _index(self, number: int, settings: QueueSettings) -> None:
        for part in (
            self.paused,
            self.length_limits,
            self.with_defaults,
            self.with_retention,
            self.limited,
            self.wait_max_ms,
            self._all,
        ):
            part.pop(number, None)
        self._changed_queues.add(number)
        if settings == DEFAULT:
            return
        self._all[number] = settings
        if settings.pause is not None:
            self.paused[number] = settings.pause
        if settings.max_length is not None:
            self.length_limits[number] = (settings.max_length, length_keys(number))
        if settings.has_defaults:
            self.with_defaults[number] = settings
        if settings.finished_keep_ms is not None or settings.dead_keep_ms is not None:
            self.with_retention[number] = settings
        if settings.concurrency is not None or settings.rate is not None:
            self.limited[number] = settings
        if settings.wait_max_ms is not None:
            self.wait_max_ms[number] = settings.wait_max_ms


def length_keys(number: int) -> tuple[bytes, ...]:
    return tuple(keys.count_state(number, state, band) for state in LENGTH_STATES for band in range(3))
