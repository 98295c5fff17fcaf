"""Records which cluster a row is for, so that a relay does not deliver it to another one.

A row names its cluster by the broker addresses of the client that wrote it. The cluster ID would not do: the writer may
never have reached a broker, and a restore from a backup changes the ID.

The addresses follow the task type in the ``type`` column, which older relays only display. The table therefore needs no
migration, and those relays still deliver the rows. Any relay delivers a row that has no addresses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tq.client.blocking import Client
from tq.client.same_cluster import is_same_cluster
from tq.world import RealClock

RECHECK_MS: Final = 10_000
"""How long a relay treats a destination as foreign before it checks again."""
_SEPARATOR: Final = "\t"  # A task type cannot contain control characters.
_COLUMN_CHARS_MAX: Final = 255
_DESTINATION_CHARS_MAX: Final = 200
_CACHED_MAX: Final = 1_000
_CHECK_S: Final = 5.0


def join_type(task_type: str, addresses: Sequence[str]) -> str:
    """Return the value of the ``type`` column. Long values are shortened: ``data`` has the full task type."""
    listed = list(addresses)
    while len(listed) > 1 and len(",".join(listed)) > _DESTINATION_CHARS_MAX:
        listed.pop()
    suffix = (_SEPARATOR + ",".join(listed))[:_COLUMN_CHARS_MAX] if listed else ""
    return task_type[: _COLUMN_CHARS_MAX - len(suffix)] + suffix


def split_type(column: str) -> tuple[str, str]:
    """Return the task type and the destination, which is empty if the row does not name one."""
    task_type, _, destination = column.partition(_SEPARATOR)
    return task_type, destination


def foreign_row_message(destination: str) -> str:
    """Explain why a relay does not deliver the rows for ``destination``."""
    return (
        f"rows submitted for the brokers {destination} stay in the outbox, because this relay cannot confirm that those "
        "addresses belong to its cluster. Run a relay for that cluster. If it is the same cluster under another or a "
        "former address, add one of those addresses to this relay's brokers."
    )


class Destinations:
    """One relay's cache of which destinations belong to its cluster."""

    def __init__(self) -> None:
        self._clock = RealClock()
        self._checked: dict[str, tuple[bool, int]] = {}  # The result, and the monotonic time of the check.

    def accepts(self, client: Client, destination: str) -> bool:
        """Return whether ``client`` may deliver a row for ``destination``.

        Raises:
            TqError: the client's own cluster did not respond.
        """
        if not destination:
            return True
        is_own, checked_ms = self._checked.get(destination, (False, None))
        if checked_ms is None or (not is_own and self._clock.monotonic_ms() - checked_ms >= RECHECK_MS):
            is_own = is_same_cluster(client, destination.split(","), _CHECK_S)
            if len(self._checked) >= _CACHED_MAX:
                self._checked.clear()
            self._checked[destination] = is_own, self._clock.monotonic_ms()
        return is_own
