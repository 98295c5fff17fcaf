"""The IDs and the stored state of order, concurrency and rate keys. ``key_limits.py`` enforces these limits.

Compensations may need an order key whose holder is waiting for their cleanup (``durable/cleanup.py``). Such
compensations would deadlock behind the holder. They *borrow* the key: their header gets a second ID for it, under which
they still run one at a time. A compensation that finishes gets the key's own ID back, so a later retry waits for its
turn like any other task.
"""

import struct
from functools import lru_cache
from typing import Final

import attrs

from tq.model import rates
from tq.model.rates import Rate
from tq.statemachine.limits.named_limit import NamedLimit
from tq.statemachine.limits.strict_rates import are_rates_strict
from tq.statemachine.queues.queue_settings import DEFAULT, QueueSettings
from tq.statemachine.tasks.task import KeyLimitIds, Task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn

ORDER, BORROWED_ORDER, SLOTS, RATE = b"o", b"b", b"c", b"r"
"""The kinds of keys, as they appear in a limit's ID."""
_ROW: Final = struct.Struct(">IIIIQQQ")
_RATE_BYTE: Final = RATE[0]
_KIND = slice(keys.U32.size, keys.U32.size + 1)  # In a limit's ID, the kind follows the queue's number.


@attrs.define(eq=False)
class KeyLimit:
    """The state of one concurrency key or rate key.

    Attributes:
        settings: The settings of the key's queue.
        concurrency: The concurrency that a submission specified, or 0 to use the queue's.
        running: The number of slots in use.
        head_count: The number of heads that are claimable or that this limit blocks.
        elsewhere_count: The number of heads that have this limit but are blocked by a different one.
        moment_ns: The rate limiter's state: the theoretical arrival time of GCRA (see ``tq/model/rates.py``).
        timer_ms: When the limit is next re-evaluated, or 0 if it has no timer.
        used_ms: When the limit was last used or configured.
        rate: The rate that a submission specified, or empty to use the queue's.
        stored_row: The row as it was read, to detect changes.
        is_strict: Whether its rate includes the default burst (``strict_rates.py``). It is not stored.
    """

    id: bytes
    settings: QueueSettings
    concurrency: int = 0
    running: int = 0
    head_count: int = 0
    elsewhere_count: int = 0
    moment_ns: int = 0
    timer_ms: int = 0
    used_ms: int = 0
    rate: str = ""
    stored_row: bytes = b""
    is_strict: bool = attrs.field(default=False, init=False)

    def pack(self) -> bytes:
        """Encode the limit as it is stored: its counters and times, followed by the text of its rate."""
        numbers = (
            self.concurrency,
            self.running,
            self.head_count,
            self.elsewhere_count,
            self.moment_ns,
            self.timer_ms,
            self.used_ms,
        )
        return _ROW.pack(*numbers) + self.rate.encode()

    @property
    def is_rate(self) -> bool:
        """Whether this is a rate limit rather than a concurrency limit."""
        # In a limit's ID, the byte after the 4-byte queue number gives its kind.
        return self.id[4] == _RATE_BYTE

    @property
    def effective_concurrency(self) -> int:
        """How many tasks with this key may run concurrently: the submitted value, or else the queue's, or else 1."""
        return self.concurrency or self.settings.key_concurrency or 1

    @property
    def effective_rate(self) -> Rate | None:
        """The rate at which tasks with this key may start, or None if it is unlimited."""
        rate = _parse_rate(self.rate) if self.rate else self.settings.key_rate
        return rates.StrictRate(*rate) if rate is not None and self.is_strict else rate

    def is_open(self, now_ms: int) -> bool:
        """Return whether the limit allows another task to start."""
        if not self.is_rate:
            return self.running < self.effective_concurrency
        rate = self.effective_rate
        return rate is None or rate.available(self.moment_ns, now_ms) > 0


Limit = KeyLimit | NamedLimit


@lru_cache(maxsize=1_024)
def _parse_rate(text: str) -> Rate:
    return rates.parse("rate", text)


def read_limit(txn: ReadTxn, id: bytes, settings: QueueSettings = DEFAULT) -> KeyLimit:
    """Read a concurrency key's or rate key's state from the store.

    A key without a row is idle, and uses the concurrency or rate from its queue's ``settings``.
    """
    raw = txn.get(Table.KEYS, keys.key_limit(id))
    if raw is None:
        limit = KeyLimit(id, settings)
    else:
        limit = KeyLimit(id, settings, *_ROW.unpack_from(raw), raw[_ROW.size :].decode(), raw)  # type: ignore[call-arg]
    limit.is_strict = limit.is_rate and are_rates_strict(txn)
    return limit


# ---- Borrowed order keys ----


def borrow(limit_ids: KeyLimitIds) -> KeyLimitIds:
    """Return the limits of a task that borrows its order key. The task must not have been pending yet."""
    return _with_kind(limit_ids, BORROWED_ORDER)


def is_borrowed(limit_ids: KeyLimitIds) -> bool:
    return limit_ids.order[_KIND] == BORROWED_ORDER


def give_back(task: Task) -> None:
    """Restore a task's order key, unless the task is queued under the borrowed one. The caller saves the task."""
    if task.limits is not None and is_borrowed(task.limits) and not task.limits.is_in_order_queue:
        task.limits = _with_kind(task.limits, ORDER)


def own_id(order_id: bytes) -> bytes:
    """Return an order key's own ID, given that or its borrowed one."""
    return _replace_kind(order_id, ORDER)


def both_ids(order_id: bytes) -> tuple[bytes, bytes]:
    """Return an order key's own ID and its borrowed one."""
    return own_id(order_id), _replace_kind(order_id, BORROWED_ORDER)


def _with_kind(limit_ids: KeyLimitIds, kind: bytes) -> KeyLimitIds:
    return limit_ids._replace(order=_replace_kind(limit_ids.order, kind))


def _replace_kind(order_id: bytes, kind: bytes) -> bytes:
    return order_id[: _KIND.start] + kind + order_id[_KIND.stop :]
