"""Deletes the last log lines of purged tasks, which are stored separately in the key-value store."""

from typing import Any, Final

from tq import limits
from tq.broker.core.periodic import Propose
from tq.errors import Backpressure, NotLeader
from tq.statemachine import key_values
from tq.statemachine.commands import KeyValueAction, KeyValuesUpdate
from tq.statemachine.views import last_log_lines
from tq.store.txn import ReadTxn

ITEM_BYTES: Final = limits.KEY_CHARS_MAX + 16


def remove_purged_lines(txn: ReadTxn, ids: list[bytes], propose: Propose) -> None:
    """Propose deleting the last lines of output that the key-value store holds for these purged tasks."""
    # Every key-value entry has an expiry time, so no next expiry means that the store is empty.
    if key_values.next_expiry_ms(txn) is None:
        return
    # Each item is ``[action, key, value, time to live]``.
    items: list[Any] = [
        [int(KeyValueAction.REMOVE), key, None, 0] for id in ids for key in last_log_lines.keys_of_purged(txn, id)
    ]
    for start in range(0, len(items), limits.BATCH_TASKS_MAX):
        batch = items[start : start + limits.BATCH_TASKS_MAX]
        try:
            propose(KeyValuesUpdate(batch), len(batch), len(batch) * ITEM_BYTES, lambda _result, _index: None)
        except Backpressure, NotLeader:
            return  # The lines expire eventually anyway.
