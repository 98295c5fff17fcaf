"""Who asks, as far as it decides what may be done: the owner of a key, or somebody without one."""

from __future__ import annotations

from typing import Final

import attrs

from tq.auth.permissions import ALL, ALL_QUEUES, NONE, Permission, QueueScope


@attrs.frozen
class Principal:
    """
    Attributes:
        name: of the key, for people.
        key: its id; None: it is in no log.
        queues: all others do not exist for it.
        rate: submitted tasks and other requests, a second.
        secret: hash of what was shown here; empty: another node has seen it.
    """

    name: str
    key: str | None
    permissions: Permission
    queues: QueueScope = ALL_QUEUES
    rate: int | None = None
    secret_hash: bytes = attrs.field(default=b"", repr=False)


UNRESTRICTED: Final = Principal("", None, ALL)
"""Without a key, where none is asked for: nothing is judged."""

UNAUTHENTICATED: Final = Principal("", None, NONE)
"""Without a key, where one is asked for."""

LOCAL: Final = Principal("", None, ALL)
"""Without a key, and on the machine of a node that asks others for one."""

FILE_ADMIN: Final = Principal("file-admin", None, ALL)
"""Has shown the key of ``auth.admin_key_file``; also a node that asks another one."""
