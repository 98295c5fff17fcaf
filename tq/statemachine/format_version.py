"""Version numbers for log entries, called *formats*, which keep nodes of different releases from diverging.

Every node must apply an entry in the same way. An older node would reject a command that it does not know while a newer
node executes it, and their states would then differ. Each entry therefore declares the format that it needs. A node
stops at an entry whose format is too new, and must be upgraded.

Invariants:
- A leader writes no entry in a format below ``OLDEST_LIVE``. It uses a newer format only when all voters support it, so
  a cluster can be upgraded one node at a time. A command that needs a newer format states it in ``Command.format``.
- Improved rules for existing commands take effect with the first entry of a new format, and apply to all later entries.
  Such code tests ``ApplyContext.state_format`` against the rule's constant in ``log_formats.py``, or in
  ``replay_only.py`` once no cluster runs without the rule.
- Earlier releases gave an entry the lowest format that supports its commands, so an entry's format can be lower than
  the state's.
- A command never changes its meaning, and commands from later formats do not exist in an older entry. An old log
  therefore always produces the same state.
- Stored messages cannot change either, so they are codes and fields rather than sentences (``stored_text.py``).
- The highest applied format is part of the state and of its snapshots, so an older version refuses to open it.
"""

from collections.abc import Sequence
from typing import Final

from tq.statemachine.commands import Command
from tq.statemachine.log_formats import FORMAT, OLDEST_LIVE
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

FORMATS: Final = range(1, FORMAT + 1)
_UPGRADE_ADVICE: Final = f"but this version of tq supports only formats 1 to {FORMAT}. Upgrade tq on this node"


class UnsupportedFormat(AssertionError):
    """A newer version wrote the log entry or the state. This stops the node, so it is not a ``TqError``."""


def required_format(commands: Sequence[Command]) -> int:
    """Return the lowest format in which a leader may write these commands."""
    return max([OLDEST_LIVE, *[command.format for command in commands]])


def check_format(format_: object, index: int) -> None:
    """Stop the node if this version cannot apply the entry's format."""
    if format_.__class__ is not int:
        raise UnsupportedFormat(
            f"log entry {index} has format {format_!r}, which is not an integer. Upgrade tq on this node"
        )
    if format_ not in FORMATS:
        raise UnsupportedFormat(f"log entry {index} has format {format_}, {_UPGRADE_ADVICE}")


def load(txn: ReadTxn) -> int:
    """Return the highest format of any log entry that has been applied to the stored state.

    Raises UnsupportedFormat if this release of tq does not support that format.
    """
    raw = txn.get(Table.META, keys.FORMAT)
    format_ = 1 if raw is None else keys.unpack_u64(raw)
    if format_ not in FORMATS:
        raise UnsupportedFormat(f"the stored state has format {format_}, {_UPGRADE_ADVICE}")
    return format_


def save(txn: Txn, format_: int) -> None:
    txn.put(Table.META, keys.FORMAT, keys.pack_u64(format_))
