"""Which rules this code applies.

Theory. Every node must make the same of an entry. A node of an older version would refuse a command that it does not
know, a newer one would do it, and from then on their states differ. So each entry says which *format* it needs, and a
node stops at one that is too new for it: it must be upgraded, not guess.

Rules
- An entry has the least format that has all of its commands. While the new ones are not used, old and new versions work
  together, and a cluster can be upgraded node by node.
- Better rules for commands that are there already hold from the first entry of a new format on, for all that follow:
  ``Entry.state_format`` is what they ask for, and each such place names the format by its constant (WORKFLOW_RULES).
  Such an entry is written when all voters know it and somebody uses what the rules are about (``wanted_by``).
- A command never changes its meaning. In an entry of format n the commands that came later do not exist, so an old log
  gives the state that it always gave.
- That goes for words, too, where they are stored: in the answers to retries and purges, and in errors that the machine
  itself writes into a history. Better ones would be another state.
- The highest format that was applied stands in the state, and goes with it into snapshots: a version that does
  not know it does not begin to work on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tq.statemachine.commands import FORMAT, Command
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

FORMATS: Final = range(1, FORMAT + 1)
_UPGRADE_ADVICE: Final = f"but this version of tq supports only formats 1 to {FORMAT}. Upgrade tq on this node"


def required_format(commands: Sequence[Command]) -> int:
    """What an entry with these commands needs."""
    return max([command.format for command in commands], default=1)


def preferred_format(commands: Sequence[Command]) -> int:
    """What an entry with these commands has as soon as all voters know it."""
    return max([command.preferred_format for command in commands], default=1)


def check_format(format_: object, index: int) -> None:
    assert format_.__class__ is int, (
        f"log entry {index} has format {format_!r}, which is not an integer. Upgrade tq on this node"
    )
    assert format_ in FORMATS, f"log entry {index} has format {format_}, {_UPGRADE_ADVICE}"


def load(txn: ReadTxn) -> int:
    """The highest format that made this state."""
    raw = txn.get(Table.META, keys.FORMAT)
    format_ = 1 if raw is None else keys.unpack_u64(raw)
    assert format_ in FORMATS, f"the stored state has format {format_}, {_UPGRADE_ADVICE}"
    return format_


def save(txn: Txn, format_: int) -> None:
    txn.put(Table.META, keys.FORMAT, keys.pack_u64(format_))
