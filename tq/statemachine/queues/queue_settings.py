"""Queue settings: pausing, the length limit, default task options, retention, and concurrency and rate limits.

Settings are changed through the log and stored in META, so all nodes apply the same ones and a new leader has them. A
task receives its queue's defaults when it is submitted, and keeps them. Changing a default therefore never affects
accepted tasks. Retroactive changes surprise users, for example when a waiting task loses its retries.

A queue without settings has no row and costs nothing, because the hot paths first check whether any queue has the
setting. A setting that is reset to its default is removed, and the row is deleted with its last setting.

A default applies only if the task omits the option. A task that explicitly passes the built-in value keeps that value.
Deduplication compares tasks as they were submitted, without the defaults.
"""

from collections.abc import Callable
from typing import Any, Final, cast

import attrs

from tq import limits
from tq.errors import InvalidRequest, Unsupported
from tq.model import cbor
from tq.model.enums import State
from tq.model.rates import Rate
from tq.model.rates import parse as parse_rate
from tq.model.task_spec import Retry, check_name, check_retry
from tq.model.views import QueueSettingsView
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

FORMAT_3_SETTINGS: Final = ("concurrency", "key_concurrency", "rate", "key_rate", "wait_max_ms")
"""The settings that entry format 3 added. Views omit them unless they are set, so old responses stay the same."""
RESERVED_IN_FORMAT_2: Final = ("rate", "concurrency")
"""The settings that entries of format 2 reject as not supported yet, rather than as unknown."""

_QUEUES_SCANNED_MAX: Final = 1 << 20
LENGTH_STATES: Final = (State.WAITING, State.SCHEDULED, State.PENDING)
"""The states that count toward a queue's length."""


@attrs.frozen
class Pause:
    """Who paused a queue (as the caller named itself), at which log time, and why."""

    by: str
    since_ms: int
    reason: str | None = None


@attrs.frozen
class QueueSettings:
    """One queue's settings, where None means the default. *Finished* here excludes dead tasks."""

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
        """Whether the queue sets a default for any task option."""
        return (self.timeout_ms, self.expires_in_ms, self.result_ttl_ms, self.retry) != (None, None, None, None)

    def retention_ms(self, state: State) -> int | None:
        """Return the queue's own retention time for tasks in this final state, or None."""
        return self.dead_keep_ms if state is State.DEAD else self.finished_keep_ms

    def to_view(self) -> QueueSettingsView:
        """Return the settings as a dictionary for a client, with the same names that clients use to change them.

        ``FORMAT_3_SETTINGS`` were added in a later version of the log format. They are omitted unless they are set, so
        that the responses to older log entries stay the same.
        """
        pause, retry = self.pause, self.retry
        newer_settings = {name: value for name in FORMAT_3_SETTINGS if (value := getattr(self, name)) is not None}
        view = {
            "paused": None if pause is None else {"by": pause.by, "since_ms": pause.since_ms, "reason": pause.reason},
            **{name: getattr(self, name) for name in _INTEGER_SETTINGS},
            "retry": None if retry is None else list(retry),
            **{name: str(value) if isinstance(value, Rate) else value for name, value in newer_settings.items()},
        }
        return cast("QueueSettingsView", view)


DEFAULT: Final = QueueSettings()


# ---- Changing settings ----


def apply_changes(
    settings: QueueSettings, changes: list[list[Any]], by: str, now_ms: int, format_: int | None = None
) -> QueueSettings:
    """Validate changes to a queue's settings, and return the new settings.

    Args:
        changes: ``[name, value]`` pairs. A value of None resets the setting. ``paused`` is a boolean, and can come with
            a ``reason``.
        by: Who made the change. It is recorded, together with ``now_ms``, if the queue is paused.
        format_: The version of the log entry that holds the changes. An entry before version 3 rejects the settings
            that were added later, as it did when it was written. None allows all settings.

    Raises:
        InvalidRequest: A value is invalid.
        Unsupported: A setting is unknown, or does not exist in this version.
    """
    values = {}
    for name, value in changes:
        is_too_new = format_ is not None and format_ < 3 and name in FORMAT_3_SETTINGS
        # Version 2 already reserved the names "rate" and "concurrency", so it rejects them with a different message.
        if is_too_new and name in RESERVED_IN_FORMAT_2:
            raise Unsupported(
                f"the queue setting {name!r} is not supported until all nodes are upgraded", detail={"field": name}
            )
        if is_too_new or name not in CHECKS:
            raise Unsupported(
                f"unknown queue setting {name!r}. The settings are {', '.join(CHECKS)}", detail={"field": name}
            )
        if name in values:
            raise InvalidRequest.of(name, value, "the setting appears more than once in the request")
        values[name] = None if value is None else CHECKS[name](name, value)
    # "paused" and "reason" are not fields of the settings, but are combined into ``pause``.
    pause = settings.pause
    if "paused" in values:
        reason = values.get("reason")
        if not values["paused"]:
            pause = None
        elif pause is None or (pause.by, pause.reason) != (by, reason):
            pause = Pause(by, now_ms, reason)
    if (reason := values.pop("reason", None)) is not None and not values.get("paused"):
        raise InvalidRequest.of("reason", reason, "a reason is allowed only when you pause the queue")
    values.pop("paused", None)
    return attrs.evolve(settings, pause=pause, **values)


def _integer_check(minimum: int, maximum: int) -> Callable[[str, Any], int]:
    """Return a validator for integers in an inclusive range."""

    def check(name: str, value: Any) -> int:
        if value.__class__ is not int:
            raise InvalidRequest.of(name, value, "must be an integer")
        if not minimum <= value <= maximum:
            raise InvalidRequest.out_of_range(name, value, minimum, maximum)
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


# ---- Stored rows ----


def _encode(settings: QueueSettings) -> bytes:
    """Encode the settings that differ from their defaults as a CBOR map."""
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
    )


def read_all(txn: ReadTxn) -> dict[int, QueueSettings]:
    """Return the settings of every queue that has any, by queue number."""
    return {keys.unpack_queue_settings(key): _decode(raw) for key, raw in scan(txn, Table.META, keys.QUEUE_SETTINGS)}


def read(txn: ReadTxn, number: int) -> QueueSettings:
    """Read the stored settings of the queue with this internal number, or return the defaults if none were set."""
    raw = txn.get(Table.META, keys.QUEUE_SETTINGS + keys.U32.pack(number))
    return DEFAULT if raw is None else _decode(raw)


# ---- The in-memory index ----


class QueueSettingsIndex:
    """The settings of all queues, indexed by feature so that the hot paths usually just test an empty dictionary.

    Each attribute is keyed by queue number, and has only the queues that use the feature.
    """

    def __init__(self, txn: ReadTxn) -> None:
        self.paused: dict[int, Pause] = {}
        # (max_length, the keys of the counters whose sum is the queue's length).
        self.length_limits: dict[int, tuple[int, tuple[bytes, ...]]] = {}
        self.with_defaults: dict[int, QueueSettings] = {}  # Queues that set default task options.
        self.with_retention: dict[int, QueueSettings] = {}  # Queues with their own retention times.
        self.limited: dict[int, QueueSettings] = {}  # Queues with a concurrency or rate limit.
        self.wait_max_ms: dict[int, int] = {}  # After this wait, a low-priority task is overdue.
        # Queues in round-robin order by fair key, each with the arrival number for its next task.
        self.fair_ordinals = _load_fair_queues(txn)
        self._all: dict[int, QueueSettings] = {}
        self._changed_queues: set[int] = set()
        for number, settings in read_all(txn).items():
            self._index(number, settings)

    def get(self, number: int) -> QueueSettings:
        """Return the settings of the queue with this internal number, or the defaults if none were set."""
        return self._all.get(number, DEFAULT)

    def has_settings(self, number: int) -> bool:
        """Return whether any of the queue's settings differs from its default."""
        return number in self._all

    def take_changed_queues(self) -> set[int]:
        """Return the numbers of the queues whose settings have changed since the last call.

        The first call returns every queue that has settings other than the defaults.
        """
        queues, self._changed_queues = self._changed_queues, set()
        return queues

    def put(self, txn: Txn, number: int, settings: QueueSettings) -> None:
        """Store a queue's settings, and update the index."""
        key = keys.QUEUE_SETTINGS + keys.U32.pack(number)
        if settings == DEFAULT:
            txn.delete(Table.META, key)
        else:
            txn.put(Table.META, key, _encode(settings))
        self._index(number, settings)

    def _index(self, number: int, settings: QueueSettings) -> None:
        """Update the in-memory lookup tables, so that a queue appears in exactly those whose setting it uses."""
        for feature_index in (
            self.paused,
            self.length_limits,
            self.with_defaults,
            self.with_retention,
            self.limited,
            self.wait_max_ms,
            self._all,
        ):
            feature_index.pop(number, None)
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
    """Return the keys of the stored task counters whose sum is the length of the queue with this number.

    There is one counter for each state that counts toward the length, and each of the three priority ranges (bands).
    """
    return tuple(keys.count_state(number, state, band) for state in LENGTH_STATES for band in range(3))


def _load_fair_queues(txn: ReadTxn) -> dict[int, int]:
    """Return the next arrival number of each queue that has switched to round-robin order (``limits/fairness.py``)."""
    prefix = keys.fair_mark()
    rows = txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), _QUEUES_SCANNED_MAX)
    return {keys.unpack_fair_mark(key): int(keys.U32.unpack(value)[0]) for key, value in rows}
