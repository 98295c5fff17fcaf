"""Decides whether rates include their default burst.

A limiter needs a burst to make up for starts that a claim has delayed. If the burst came on top of the rate, ``5/s``
could start six tasks in one second. A strict rate therefore earns its units more slowly, by one burst in each period.
"""

from tq.model.rates import Rate, StrictRate
from tq.statemachine.log_formats import STRICT_RATES_FORMAT
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def are_rates_strict(txn: ReadTxn) -> bool:
    return keys.unpack_u64(txn.get(Table.META, keys.FORMAT)) >= STRICT_RATES_FORMAT


def enforced_rate(txn: ReadTxn, rate: Rate) -> Rate:
    """Return a queue's rate as the state's log format enforces it."""
    return StrictRate(*rate) if are_rates_strict(txn) else rate
