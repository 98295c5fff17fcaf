"""The storage of a task's mailbox, which holds the signals that the task has not received yet.

Invariants:

- Signals are numbered per task in the order of their arrival, starting at 1. A number is never reused.
- Reading a signal does not remove it. It is removed by the command that stores it in the task's step log
  (``step_log.py``). A signal is therefore always in exactly one of the two places, whenever a worker crashes.
- The mailbox stays until its task is purged, so a task that is retried still finds its signals.

| Key in KEYS | Value                            |
|-------------|----------------------------------|
| summary     | CBOR, the fields of ``Summary``  |
| signal      | CBOR, the fields of ``Message``  |
"""

from typing import NamedTuple

from tq import limits
from tq.model import cbor
from tq.statemachine.apply_context import ApplyContext
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn


class Summary(NamedTuple):
    """The totals of one mailbox. ``unread`` and ``size_bytes`` cover the signals that it holds now."""

    last_number: int = 0
    unread: int = 0
    size_bytes: int = 0


class Message(NamedTuple):
    """One unread signal.

    Attributes:
        time_ms: The log time at which the signal was stored.
        start: The spec of the task to start if the receiver completes without this signal (``signals.py``), or None.
    """

    name: str
    number: int
    time_ms: int
    content_type: str
    data: bytes
    start: bytes | None

    @property
    def size_bytes(self) -> int:
        """The size that counts toward the mailbox's limit: the signal's data and any task spec sent with it."""
        return len(self.data) + len(self.start or b"")


def read_summary(txn: ReadTxn, id: bytes) -> Summary:
    """Return the totals of a task's mailbox: the last signal number, and the count and size of the unread signals."""
    raw = txn.get(Table.KEYS, keys.mailbox(id))
    return Summary() if raw is None else Summary(*cbor.loads(raw))


def exists_any(txn: ReadTxn) -> bool:
    """Return whether any task has a mailbox."""
    return txn.first(Table.KEYS, keys.mailbox(b""), keys.signals(b"")) is not None


def append(txn: Txn, id: bytes, message: Message) -> bool:
    """Store a signal under the mailbox's next number. Return False if the mailbox is full."""
    last_number, unread, size_bytes = read_summary(txn, id)
    summary = Summary(last_number + 1, unread + 1, size_bytes + message.size_bytes)
    if summary.unread > limits.MAILBOX_SIGNALS_MAX or summary.size_bytes > limits.MAILBOX_BYTES_MAX:
        return False
    message = message._replace(number=summary.last_number)
    txn.put(Table.KEYS, keys.signal(id, message.name, message.number), cbor.dumps(list(message)))
    txn.put(Table.KEYS, keys.mailbox(id), cbor.dumps(list(summary)))
    return True


def peek(txn: ReadTxn, id: bytes, name: str, after: int = 0) -> Message | None:
    """Return the oldest unread signal with this name whose number is above ``after``, or None."""
    row = txn.first(Table.KEYS, keys.signal(id, name, after + 1), keys.signal(id, name, keys.SIGNAL_NUMBER_END))
    return None if row is None else Message(*cbor.loads(row[1]))


def remove(txn: Txn, id: bytes, name: str, number: int) -> None:
    """Remove a signal if the mailbox holds it."""
    key = keys.signal(id, name, number)
    raw = txn.get(Table.KEYS, key)
    if raw is None:
        return
    last_number, unread, size_bytes = read_summary(txn, id)
    txn.delete(Table.KEYS, key)
    txn.put(
        Table.KEYS,
        keys.mailbox(id),
        cbor.dumps([last_number, unread - 1, size_bytes - Message(*cbor.loads(raw)).size_bytes]),
    )


def read_all(ctx: ApplyContext, id: bytes) -> list[Message]:
    """Return all unread signals, oldest first."""
    summary = read_summary(ctx.txn, id)
    if not summary.unread:
        return []
    # The state machine limits the work of one log entry by counting the bytes that it reads. Each signal adds a fixed
    # cost to its size, so that many tiny signals also reach that limit.
    ctx.read_bytes += summary.size_bytes + summary.unread * limits.KIB
    prefix = keys.signals(id)
    rows = ctx.txn.scan(Table.KEYS, prefix, keys.prefix_end(prefix), summary.unread)
    return sorted([Message(*cbor.loads(raw)) for _key, raw in rows], key=lambda message: message.number)


def delete(ctx: ApplyContext, id: bytes) -> None:
    """Delete the mailbox of a task that is being purged."""
    row_keys = [keys.signal(id, message.name, message.number) for message in read_all(ctx, id)]
    ctx.txn.delete_many(Table.KEYS, [keys.mailbox(id), *row_keys])
