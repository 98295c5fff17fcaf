"""What a key may do: permissions, the roles that are names for several, and the queues that it is bound to.

Which request needs which permission stands in the table of ``tq/broker/authz/policy.py``.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Final

import attrs


class Permission(enum.IntFlag):
    """Names are in the log and on the wire; numbers are in memory only."""

    SUBMIT = 1  # submit; and of a task whose id one knows: look, wait, cancel
    READ = 2  # look at everything
    WORK = 4  # what a worker does
    OPERATE = 8  # retry, purge, pause: what decides about the work of others
    ADMIN = 16  # keys, the cluster, the audit


ALL: Final = Permission.SUBMIT | Permission.READ | Permission.WORK | Permission.OPERATE | Permission.ADMIN
NONE: Final = Permission(0)
NAMES: Final = {permission.name.lower(): permission for permission in Permission if permission.name}

ROLES: Final = {
    "app": Permission.SUBMIT | Permission.READ,
    "worker": Permission.WORK | Permission.SUBMIT,
    "viewer": Permission.READ,
    "operator": Permission.SUBMIT | Permission.READ | Permission.OPERATE,
    "admin": ALL,
}


def from_names(names: Iterable[str]) -> Permission:
    """Raises KeyError: there is no such permission."""
    found = NONE
    for name in names:
        found |= NAMES[name]
    return ALL if found & Permission.ADMIN else found


def names_of(permissions: Permission) -> list[str]:
    return [name for name, permission in NAMES.items() if permission in permissions]


def note_prefix(key_name: str) -> str:
    """Return the prefix of the notes that belong to the API keys with this name, whichever queues they are bound to.

    The HTTP API records requests that have an ``Idempotency-Key`` in these notes.
    """
    return f"tq-request:{key_name}:"


@attrs.frozen
class QueueScope:
    """Those that some patterns mean: a name, or the beginning of names and a ``*``. No pattern: all there are."""

    patterns: tuple[str, ...] = ()
    is_unrestricted: bool = attrs.field(init=False, eq=False)
    _names: frozenset[str] = attrs.field(init=False, repr=False, eq=False)
    _prefixes: tuple[str, ...] = attrs.field(init=False, repr=False, eq=False)

    @_names.default
    def _default_names(self) -> frozenset[str]:
        return frozenset(self.patterns)

    @_prefixes.default
    def _default_prefixes(self) -> tuple[str, ...]:
        return tuple([pattern[:-1] for pattern in self.patterns if pattern.endswith("*")]) if self.patterns else ("",)

    @is_unrestricted.default
    def _default_is_unrestricted(self) -> bool:
        return not self.patterns or "*" in self.patterns

    def __contains__(self, queue: str) -> bool:
        return queue in self._names or queue.startswith(self._prefixes)

    def find_hidden(self, queues: Sequence[str]) -> list[str]:
        return [queue for queue in queues if queue not in self]


ALL_QUEUES: Final = QueueScope()
